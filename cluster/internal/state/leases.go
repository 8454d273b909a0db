package state

import (
	"encoding/binary"
	"maps"
	"slices"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/raftproxy/raftproxy/cluster/internal/command"
)

// lease limits the life of keys. When it expires without being renewed, its keys are deleted.
type lease struct {
	ttl       uint64 // milliseconds
	renewal   uint64 // index of the log entry that granted the lease, or renewed it last
	remaining uint64 // milliseconds that remained at the last renewal or checkpoint
	stays     bool   // the lease continues without keys
	keys      map[string]struct{}
	// ends is the time at which the lease has certainly expired, by the clock of this process. It only determines when
	// a leader proposes to end the lease.
	ends time.Time
	// logged is the value of ends after the last renewal in the log. See LeaseTime for other renewals.
	logged time.Time
}

func (l *lease) hash(space command.Space, id uint64) uint64 {
	b := binary.AppendUvarint(nil, uint64(space))
	stays := uint64(0)
	if l.stays {
		stays = 1
	}
	for _, n := range [...]uint64{id, l.ttl, l.renewal, l.remaining, stays} {
		b = binary.AppendUvarint(b, n)
	}
	return xxhash.Sum64(b)
}

// extend makes the lease last until at least the given time.
func (l *lease) extend(until time.Time) {
	if until.After(l.ends) {
		l.ends = until
	}
}

// leased reports whether a space has leases.
func (s *spaces) leased(space command.Space) bool { return len(s.leases[space]) > 0 }

func (s *spaces) granted(space command.Space, id uint64) bool { return s.leases[space][id] != nil }

// attach adds a key to a lease. The caller holds mu.
func (s *spaces) attach(space command.Space, id uint64, key []byte) {
	if l := s.leases[space][id]; l != nil {
		l.keys[string(key)] = struct{}{}
	}
}

// detach removes a key from a lease. A lease ends with its last key, unless stays is set. The caller holds mu.
func (s *spaces) detach(space command.Space, id uint64, key []byte) {
	l := s.leases[space][id]
	if l == nil {
		return
	}
	delete(l.keys, string(key))
	if len(l.keys) == 0 && !l.stays {
		s.put(space, id, nil)
	}
}

// move moves a key of the table from one lease to another. 0 stands for no lease.
func (s *spaces) move(key []byte, from, to uint64) {
	if from == to {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.attach(command.SpaceTable, to, key)
	s.detach(command.SpaceTable, from, key)
}

// put replaces a lease, or ends it if l is nil. The caller holds mu.
func (s *spaces) put(space command.Space, id uint64, l *lease) {
	if old := s.leases[space][id]; old != nil {
		s.sum -= old.hash(space, id)
	}
	if l == nil {
		delete(s.leases[space], id)
		return
	}
	s.leases[space][id] = l
	s.sum += l.hash(space, id)
	if l.ends.Before(s.next) {
		s.next = l.ends
	}
}

// grant grants or renews a lease.
func (s *spaces) grant(index uint64, o *command.Operation, id uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	l := &lease{ttl: o.Number, renewal: index, stays: o.Options&command.StaysEmpty != 0}
	if old := s.leases[o.Space][id]; old != nil {
		l.keys = old.keys
		if o.Number == 0 {
			l.ttl, l.stays = old.ttl, old.stays
		}
	} else {
		l.keys = make(map[string]struct{})
	}
	l.remaining, l.ends = l.ttl, endOf(l.ttl)
	l.logged = l.ends
	s.put(o.Space, id, l)
}

// endOf returns the time that is the given number of milliseconds from now.
func endOf(left uint64) time.Time { return time.Now().Add(time.Duration(left) * time.Millisecond) }

// checkpoint records the remaining time of a lease. After a restart, a member uses it instead of the full duration.
func (s *spaces) checkpoint(o *command.Operation) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if old := s.leases[o.Space][o.Lease]; old != nil && old.renewal == o.Renewal {
		l := *old
		l.remaining = min(l.remaining, o.Number)
		if ends := endOf(l.remaining); ends.Before(l.ends) {
			l.ends = ends
		}
		s.put(o.Space, o.Lease, &l)
	}
}

// revoke ends a lease, and returns its keys, which the caller must delete. If o.renewal is set, the lease ends only if
// it was not renewed after that entry.
func (s *spaces) revoke(o *command.Operation) (keys [][]byte) {
	s.mu.Lock()
	defer s.mu.Unlock()
	l := s.leases[o.Space][o.Lease]
	if l == nil || o.Renewal != 0 && l.renewal != o.Renewal {
		return nil
	}
	s.put(o.Space, o.Lease, nil)
	for _, key := range slices.Sorted(maps.Keys(l.keys)) {
		keys = append(keys, []byte(key))
	}
	return keys
}
