package state

import (
	"bytes"

	"github.com/raftproxy/raftproxy/cluster/internal/command"
)

// sections reads the snapshot's sections into g. g must already contain all snapshot fields that precede the sections.
// See sections.go for the format.
func (s *snapshotReader) sections(g *groupState) {
	g.spaces = newSpaces()
	for count := s.uvarint(); count > 0 && s.err == nil; count-- {
		number := s.uvarint()
		length := s.uvarint()
		start := s.size

		switch number {
		case sectionFeatureVersion:
			g.featureVersion = s.uvarint()
			if g.featureVersion > command.KnownFeatureVersion {
				s.fail(&command.VersionError{What: "feature version", Got: g.featureVersion, Want: command.KnownFeatureVersion})
			}
		case sectionOutcomes:
			s.outcomes(g.sessions)
		case sectionLeases:
			s.leases(g.spaces)
		case sectionKeys:
			s.keys(g.spaces)
		case sectionHistory:
			s.history(&g.spaces.history)
		case sectionRefusals:
			s.refusals(g.sessions)
		case sectionLimits:
			g.limits.KVQuota = int64(s.uvarint())
			s.require(g.limits.KVQuota > 0, "the quota of the etcd API is not positive")
		case sectionSums:
			s.sums(g.sessions)
		case sectionCounts:
			s.counts(g.sessions)
		default:
			s.fail(&command.VersionError{What: "section of a snapshot", Got: number, Want: sectionCounts})
		}

		s.check(s.size-start == length, "section %d has %d bytes instead of %d", number, s.size-start, length)
	}
	s.require(g.featureVersion > 0, "it has no feature version")
}

// require is like check, but allocates no memory.
func (s *snapshotReader) require(ok bool, damage string) bool {
	if !ok {
		s.check(false, "%s", damage)
	}
	return s.err == nil
}

func (s *snapshotReader) space() command.Space {
	space := command.Space(s.uvarint())
	if !s.require(space < command.SpaceCount, "a key space is unknown") {
		return command.SpaceTable
	}
	return space
}

// field reads a length-prefixed field of at most limit bytes into a newly allocated slice.
func (s *snapshotReader) field(limit int) []byte {
	s.scratch = s.bytes(s.scratch[:0], limit)
	return append([]byte{}, s.scratch...)
}

func (s *snapshotReader) outcomes(of map[uint64]*sessionState) {
	one := of[s.uvarint()]
	s.require(one != nil, "outcomes have no session")
	for n := s.uvarint(); n > 0 && s.err == nil; n-- {
		seq := one.low + s.uvarint()
		held := s.uvarint()
		revision := s.uvarint()
		before, ok := one.outcomes[seq]
		s.require(ok && before == command.Outcome{}, "an outcome is not in the window")
		one.outcomes[seq] = command.Outcome{Held: held, Revision: revision}
	}
}

func (s *snapshotReader) sums(of map[uint64]*sessionState) {
	one := of[s.uvarint()]
	s.require(one != nil, "sums have no session")
	for n := s.uvarint(); n > 0 && s.err == nil; n-- {
		seq := one.low + s.uvarint()
		sum := int64(s.uvarint())
		out, ok := one.outcomes[seq]
		s.require(ok && out.Refused == command.NotRefused && out.Sum == 0 && sum != 0, "a sum is not valid")
		out.Sum = sum
		one.outcomes[seq] = out
	}
}

func (s *snapshotReader) counts(of map[uint64]*sessionState) {
	one := of[s.uvarint()]
	s.require(one != nil, "counts have no session")
	for n := s.uvarint(); n > 0 && s.err == nil; n-- {
		seq := one.low + s.uvarint()
		counts := command.Counts(s.field(command.MaxValue))
		out, ok := one.outcomes[seq]
		s.require(ok && out.Refused == command.NotRefused && out.Counts == "" && counts != "", "counts are not valid")
		out.Counts = counts
		one.outcomes[seq] = out
	}
}

func (s *snapshotReader) leases(into *spaces) {
	space := s.space()
	s.require(!into.leased(space), "a key space has two sections of leases")
	for n := s.uvarint(); n > 0 && s.err == nil; n-- {
		id := s.uvarint()
		l := &lease{id: id, ttl: s.uvarint(), renewal: s.uvarint(), remaining: s.uvarint()}
		flags := s.uvarint()
		l.stays = flags&flagStays != 0
		l.expiring = flags&flagExpiring != 0
		s.require(flags == l.flags() && (!l.expiring || space == command.SpaceTable), "a lease has invalid flags")
		s.require(id != 0 && !into.granted(space, id), "a lease has no ID, or occurs twice")
		if s.onlyHash {
			into.sum += l.hash(space)
		} else {
			into.start(space, l)
		}
	}
}

func (s *snapshotReader) keys(into *spaces) {
	space := s.space()
	k := &into.keys[space]
	s.require(k.revision == 0, "a key space has two sections of keys")
	k.revision = s.uvarint()
	s.require(k.revision > 0, "a key space has no revision")

	var last *KeyValue
	for n := s.uvarint(); n > 0 && s.err == nil; n-- {
		r := &KeyValue{key: s.field(command.MaxKey), value: s.field(command.MaxValue)}
		r.revision = s.uvarint()
		r.made = s.uvarint()
		r.changes = s.uvarint()
		r.lease = s.uvarint()
		r.changed = s.uvarint()
		s.require(last == nil || bytes.Compare(last.key, r.key) < 0, "keys are not in order")
		last = r
		if !s.onlyHash {
			k.records.Load(r)
		}
		into.add(space, r)
	}
}

func (s *snapshotReader) history(h *kvHistory) {
	s.require(h.first == 0 && len(h.events) == 0, "it has two histories")
	h.first = s.uvarint()

	latest := make(map[string]*KeyValue) // keys after the events so far
	var last uint64
	for n := s.uvarint(); n > 0 && s.err == nil; n-- {
		key := s.field(command.MaxKey)
		e := Event{KV: s.keyVersion(key)}
		prev, seen := latest[string(key)]
		if !seen {
			prev = s.keyVersion(key)
		}

		s.require(e.KV.revision >= last, "the history is not in order")
		last = e.KV.revision
		if s.onlyHash {
			latest[string(key)] = nil
			continue
		}

		latest[string(key)] = e.KV
		if prev.changes > 0 {
			e.Prev = prev
		}
		// In a snapshot of feature version 6, the history may begin in the middle of a transaction, because the transaction's
		// first events were dropped from the history while it was being applied. Skip the remaining events of such a
		// transaction.
		if e.KV.revision >= h.first {
			h.events = append(h.events, e)
			h.size += e.size()
		}
	}
}

func (s *snapshotReader) keyVersion(key []byte) *KeyValue {
	r := &KeyValue{key: key, revision: s.uvarint(), changes: s.uvarint()}
	if r.changes > 0 {
		r.value = s.field(command.MaxValue)
		r.made = s.uvarint()
		r.lease = s.uvarint()
	}
	return r
}

func (s *snapshotReader) refusals(of map[uint64]*sessionState) {
	one := of[s.uvarint()]
	s.require(one != nil, "refusals have no session")
	for n := s.uvarint(); n > 0 && s.err == nil; n-- {
		seq := one.low + s.uvarint()
		reason := command.Refusal(s.uvarint())
		space := s.space()
		known := reason != command.NotRefused && reason < command.UnknownRefusal
		s.require(one.outcomes[seq].Refused == command.ExceedsQuota && known, "a refusal is not valid")
		one.outcomes[seq] = command.Outcome{Refused: reason, Space: space}
	}
}
