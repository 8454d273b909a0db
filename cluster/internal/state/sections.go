package state

import (
	"bufio"
	"bytes"
	"cmp"
	"maps"
	"math"
	"slices"

	"github.com/raftproxy/raftproxy/cluster/internal/command"
)

// The sections of a snapshot contain the data that level 4 and later levels have introduced. All numbers are uvarints.
//
//	1  level     the level
//	2  outcomes  of one session: its origin and the number of outcomes; for each outcome the distance of its
//	             sequence from the session's low-water mark, the conditions that held, and the revision
//	3  leases    of one space: its number and the number of leases; for each lease its ID, its duration in
//	             milliseconds, the index of its last renewal, the remaining milliseconds, and 1 if it
//	             continues without keys, otherwise 0
//	4  keys      of one space: its number, its revision and the number of keys; for each key the length and
//	             bytes of key and value, the revision, the revision of its creation, the number of changes,
//	             the lease, and the time of the last change
//	5  history   of SpaceBytes, since level 6: the first revision and the number of events; for each event the
//	             length and bytes of the key, a version of the key, and if this is its first event also the
//	             version before that. A version consists of the revision and the number of changes; if that is
//	             not 0, also the length and bytes of the value, the revision of its creation and the lease
//	6  refusals  of one session, since level 6: its origin and the number of refusals; for each refusal the
//	             distance of its sequence from the session's low-water mark, the reason, and the space whose
//	             quota was exceeded. Without this section, all refusals are for the quota of the table
//	7  limits    since level 6: the quota of SpaceBytes
//
// Empty sections are omitted. A backup contains no outcomes and no history, and neither leases nor keys of locks.
const (
	sectionLevel    = 1
	sectionOutcomes = 2
	sectionLeases   = 3
	sectionKeys     = 4
	sectionHistory  = 5
	sectionRefusals = 6
	sectionLimits   = 7
)

// sorted returns the sequences of the selected outcomes in ascending order.
func (s *sessionState) sorted(which func(command.Outcome) bool) (seqs []uint64) {
	for seq, o := range s.outcomes {
		if which(o) {
			seqs = append(seqs, seq)
		}
	}
	slices.Sort(seqs)
	return seqs
}

// section is a section that is being written.
type section struct {
	number uint64
	bytes  bytes.Buffer
}

func (s *snapshotWriter) sections(g groupState) {
	var all []*section
	add := func(number uint64, write func(out *snapshotWriter)) {
		one := &section{number: number}
		out := &snapshotWriter{w: bufio.NewWriter(&one.bytes)}
		write(out)
		_ = out.flush() // cannot fail: it writes to memory
		all = append(all, one)
	}
	add(sectionLevel, func(out *snapshotWriter) { out.uvarint(g.level) })
	for _, origin := range slices.Sorted(maps.Keys(g.sessions)) {
		one := g.sessions[origin]
		if seqs := one.sorted(func(o command.Outcome) bool { return o.Refused == command.NotRefused && o != command.Outcome{} }); len(seqs) > 0 {
			add(sectionOutcomes, func(out *snapshotWriter) {
				out.uvarint(origin)
				out.uvarint(uint64(len(seqs)))
				for _, seq := range seqs {
					out.uvarints(seq-one.low, one.outcomes[seq].Held, one.outcomes[seq].Revision)
				}
			})
		}
	}
	for space := range command.SpaceCount {
		if leases := g.spaces.leases[space]; len(leases) > 0 {
			add(sectionLeases, func(out *snapshotWriter) {
				out.uvarints(uint64(space), uint64(len(leases)))
				for _, id := range slices.Sorted(maps.Keys(leases)) {
					l, stays := leases[id], uint64(0)
					if l.stays {
						stays = 1
					}
					out.uvarints(id, l.ttl, l.renewal, l.remaining, stays)
				}
			})
		}
		if k := &g.spaces.keys[space]; k.revision > 0 {
			add(sectionKeys, func(out *snapshotWriter) {
				out.uvarints(uint64(space), k.revision, uint64(len(k.records)))
				for _, r := range k.records {
					out.bytes(r.key)
					out.bytes(r.value)
					out.uvarints(r.revision, r.made, r.changes, r.lease, r.changed)
				}
			})
		}
	}
	if g.level >= command.LevelHistory {
		g.laterSections(add)
	}
	s.uvarint(uint64(len(all)))
	for _, one := range all {
		s.uvarint(one.number)
		s.bytes(one.bytes.Bytes())
	}
}

func (s *snapshotWriter) keyVersion(r *KeyValue) {
	s.uvarints(r.revision, r.changes)
	if r.changes > 0 {
		s.bytes(r.value)
		s.uvarints(r.made, r.lease)
	}
}

// laterSections adds the sections that level 6 has introduced.
func (g groupState) laterSections(add func(number uint64, write func(*snapshotWriter))) {
	if h := &g.spaces.history; h.first > 0 || len(h.events) > 0 {
		add(sectionHistory, func(out *snapshotWriter) {
			out.uvarints(h.first, uint64(len(h.events)))
			seen := make(map[string]bool)
			for _, e := range h.events {
				out.bytes(e.KV.key)
				out.keyVersion(e.KV)
				if !seen[string(e.KV.key)] {
					seen[string(e.KV.key)] = true
					out.keyVersion(cmp.Or(e.Prev, &KeyValue{}))
				}
			}
		})
	}
	for _, origin := range slices.Sorted(maps.Keys(g.sessions)) {
		one := g.sessions[origin]
		if seqs := one.sorted(func(o command.Outcome) bool { return o.Refused > command.ExceedsQuota || o.Space != command.SpaceTable }); len(seqs) > 0 {
			add(sectionRefusals, func(out *snapshotWriter) {
				out.uvarints(origin, uint64(len(seqs)))
				for _, seq := range seqs {
					out.uvarints(seq-one.low, uint64(one.outcomes[seq].Refused), uint64(one.outcomes[seq].Space))
				}
			})
		}
	}
	if g.limits.KVQuota > 0 {
		add(sectionLimits, func(out *snapshotWriter) { out.uvarint(uint64(g.limits.KVQuota)) })
	}
}

func (s *snapshotWriter) uvarints(numbers ...uint64) {
	for _, n := range numbers {
		s.uvarint(n)
	}
}

// sections reads the sections into g, which already contains all preceding fields.
func (s *snapshotReader) sections(g *groupState) {
	g.spaces = newSpaces()
	for count := s.uvarint(); count > 0 && s.err == nil; count-- {
		number, text := s.uvarint(), s.bytes(nil, math.MaxInt32)
		if s.err != nil {
			return
		}
		d := sectionDecoder{command.Decoder{Rest: text}}
		switch number {
		case sectionLevel:
			if g.level = d.Number(); g.level > command.KnownLevel {
				s.fail(&command.VersionError{What: "level", Got: g.level, Want: command.KnownLevel})
			}
		case sectionOutcomes:
			d.outcomes(g.sessions)
		case sectionLeases:
			d.leases(g.spaces)
		case sectionKeys:
			d.keys(g.spaces)
		case sectionHistory:
			d.history(&g.spaces.history)
		case sectionRefusals:
			d.refusals(g.sessions)
		case sectionLimits:
			g.limits.KVQuota = int64(d.Number())
			d.Failed = d.Failed || g.limits.KVQuota <= 0
		default:
			s.fail(&command.VersionError{What: "section of a snapshot", Got: number, Want: sectionLimits})
		}
		s.check(!d.Failed && d.Unknown == nil && len(d.Rest) == 0, "section %d of %d bytes", number, len(text))
	}
	s.check(g.level > 0, "it has no level")
}

// sectionDecoder reads the fields of one section.
type sectionDecoder struct{ command.Decoder }

func (d *sectionDecoder) outcomes(of map[uint64]*sessionState) {
	s := of[d.Number()]
	d.Failed = d.Failed || s == nil
	for n := d.Number(); n > 0 && !d.Failed; n-- {
		distance, held, revision := d.Number(), d.Number(), d.Number()
		if before, ok := s.outcomes[s.low+distance]; !ok || before != (command.Outcome{}) {
			d.Failed = true
			return
		}
		s.outcomes[s.low+distance] = command.Outcome{Held: held, Revision: revision}
	}
}

func (d *sectionDecoder) leases(into *spaces) {
	space := d.Space()
	d.Failed = d.Failed || into.leased(space) // a second section
	for n := d.Number(); n > 0 && !d.Failed; n-- {
		id := d.Number()
		l := &lease{ttl: d.Number(), renewal: d.Number(), remaining: d.Number(), stays: d.Number() == 1, keys: make(map[string]struct{})}
		d.Failed = d.Failed || into.granted(space, id)
		into.put(space, id, l)
	}
}

func (d *sectionDecoder) keys(into *spaces) {
	space := d.Space()
	k := &into.keys[space]
	d.Failed = d.Failed || k.revision > 0 // a second section
	k.revision = d.Number()
	for n := d.Number(); n > 0 && !d.Failed; n-- {
		r := &KeyValue{key: bytes.Clone(d.Bytes(command.MaxKey)), value: bytes.Clone(d.Bytes(command.MaxValue))}
		r.revision, r.made, r.changes, r.lease, r.changed = d.Number(), d.Number(), d.Number(), d.Number(), d.Number()
		if last := len(k.records) - 1; last >= 0 && bytes.Compare(k.records[last].key, r.key) >= 0 {
			d.Failed = true
		}
		into.insert(space, r)
	}
	d.Failed = d.Failed || k.revision == 0
}

func (d *sectionDecoder) history(h *kvHistory) {
	d.Failed = d.Failed || h.first > 0 || len(h.events) > 0 // a second section
	h.first = d.Number()
	latest := make(map[string]*KeyValue) // keys after the events so far
	var last uint64
	for n := d.Number(); n > 0 && !d.Failed; n-- {
		key := bytes.Clone(d.Bytes(command.MaxKey))
		e := Event{KV: d.keyVersion(key)}
		prev := latest[string(key)]
		if prev == nil {
			prev = d.keyVersion(key)
		}
		if prev.changes > 0 {
			e.Prev = prev
		}
		d.Failed = d.Failed || e.KV.revision < last
		latest[string(key)], last = e.KV, e.KV.revision
		// Snapshots of level 6 can begin with the rest of a transaction that was forgotten while it was applied.
		if e.KV.revision >= h.first {
			h.events = append(h.events, e)
			h.size += e.size()
		}
	}
}

func (d *sectionDecoder) keyVersion(key []byte) *KeyValue {
	r := &KeyValue{key: key, revision: d.Number(), changes: d.Number()}
	if r.changes > 0 {
		r.value, r.made, r.lease = bytes.Clone(d.Bytes(command.MaxValue)), d.Number(), d.Number()
	}
	return r
}

func (d *sectionDecoder) refusals(of map[uint64]*sessionState) {
	s := of[d.Number()]
	d.Failed = d.Failed || s == nil
	for n := d.Number(); n > 0 && !d.Failed; n-- {
		seq, reason, space := s.low+d.Number(), command.Refusal(d.Number()), command.Space(d.Number())
		if s.outcomes[seq].Refused != command.ExceedsQuota || reason == command.NotRefused || reason >= command.UnknownRefusal || space >= command.SpaceCount {
			d.Failed = true
			return
		}
		s.outcomes[seq] = command.Outcome{Refused: reason, Space: space}
	}
}
