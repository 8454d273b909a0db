package state

import (
	"maps"
	"slices"
	"time"

	"github.com/raftproxy/raftproxy/cluster/internal/command"
)

// LeaseInfo describes a lease.
type LeaseInfo struct {
	ID        uint64
	TTL, Left time.Duration
	Keys      [][]byte
	Renewal   uint64 // index of the log entry that granted the lease, or renewed it last
}

// Lease returns a lease, or nil if it does not exist.
func (f *Machine) Lease(space command.Space, id uint64) *LeaseInfo { return f.lease(space, id, true) }

// LeaseWithoutKeys is like Lease, but does not copy the keys.
func (f *Machine) LeaseWithoutKeys(space command.Space, id uint64) *LeaseInfo {
	return f.lease(space, id, false)
}

func (f *Machine) lease(space command.Space, id uint64, withKeys bool) *LeaseInfo {
	s := f.spaces
	s.mu.RLock()
	defer s.mu.RUnlock()
	l := s.leases[space][id]
	if l == nil {
		return nil
	}
	one := &LeaseInfo{ID: id, TTL: time.Duration(l.ttl) * time.Millisecond, Left: time.Until(l.ends), Renewal: l.renewal}
	if withKeys {
		for key := range l.keys {
			one.Keys = append(one.Keys, []byte(key))
		}
	}
	return one
}

// Leases returns the IDs of all leases of a key space.
func (f *Machine) Leases(space command.Space) []uint64 {
	f.spaces.mu.RLock()
	defer f.spaces.mu.RUnlock()
	return slices.Collect(maps.Keys(f.spaces.leases[space]))
}

// LeaseTime returns the duration and the remaining time of a lease of a KV in milliseconds, or zeros if there is no
// such lease. Unless mayRenew is nil, it first renews the lease in the memory of this process, and returns zeros if it
// cannot. mayRenew gets the index of the last renewal in the log.
func (f *Machine) LeaseTime(id uint64, now time.Time, mayRenew func(logged uint64) bool) (ttl, left uint64) {
	s := f.spaces
	s.mu.Lock()
	defer s.mu.Unlock()
	l := s.leases[command.SpaceBytes][id]
	if l == nil {
		return 0, 0
	}
	if mayRenew != nil {
		if !now.Before(l.ends) || !mayRenew(l.renewal) {
			return 0, 0
		}
		l.ends = endOf(l.ttl)
	}
	return l.ttl, uint64(max(0, l.ends.Sub(now).Milliseconds()))
}

// ExtendRenewed extends the leases of a KV when this member has become the leader. An earlier leader may have renewed
// them in its memory for up to the given time, and their holders get as much time to find this leader.
func (f *Machine) ExtendRenewed(by time.Duration) {
	s := f.spaces
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, l := range s.leases[command.SpaceBytes] {
		l.extend(l.logged.Add(by))
		l.extend(endOf(min(l.ttl, uint64(by.Milliseconds()))))
	}
}

// RestartLeases makes all leases of a KV start again with their full duration, in the memory of this process.
func (f *Machine) RestartLeases() {
	s := f.spaces
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, l := range s.leases[command.SpaceBytes] {
		l.extend(endOf(l.ttl))
	}
}

// Expired returns operations that end the leases that have expired.
func (f *Machine) Expired(now time.Time) (ends []command.Operation) {
	s := f.spaces
	s.mu.Lock()
	defer s.mu.Unlock()
	if now.Before(s.next) {
		return nil
	}
	s.next = now.Add(command.MaxLease)
	for space := range s.leases {
		for id, l := range s.leases[space] {
			if l.ends.Before(s.next) {
				s.next = l.ends
			}
			if !now.Before(l.ends) {
				ends = append(ends, command.Operation{
					Op:      command.OpRevoke,
					Space:   command.Space(space),
					Lease:   id,
					Renewal: l.renewal,
				})
			}
		}
	}
	return ends
}

// Checkpoints returns operations that record the remaining time of leases. It omits leases that expire before the next
// checkpoint.
func (f *Machine) Checkpoints(now time.Time, interval time.Duration) (notes []command.Operation) {
	s := f.spaces
	s.mu.RLock()
	defer s.mu.RUnlock()
	for space := range s.leases {
		if command.Space(space) == command.SpaceBytes {
			continue // the log does not contain their renewals: see LeaseTime
		}
		for id, l := range s.leases[space] {
			if left := l.ends.Sub(now); left > interval {
				notes = append(notes, command.Operation{
					Op:      command.OpCheckpoint,
					Space:   command.Space(space),
					Lease:   id,
					Renewal: l.renewal,
					Number:  uint64(left.Milliseconds()),
				})
			}
		}
	}
	return notes
}
