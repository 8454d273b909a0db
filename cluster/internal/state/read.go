package state

import (
	"github.com/raftproxy/raftproxy/cluster/internal/command"
	"github.com/raftproxy/raftproxy/shm"
)

// The methods in this file may be called concurrently with Apply.

// Members returns the members as of the last applied entry.
func (f *Machine) Members() *command.Membership { return f.members.Load() }

// MembersChanged returns a channel that has an element after a change of the members. It allows one receiver.
func (f *Machine) MembersChanged() <-chan struct{} { return f.changed }

// Limits returns the limits of the group as of the last applied entry.
func (f *Machine) Limits() command.Limits { return *f.limits.Load() }

// Level returns the group's feature version according to the log, 0 for none.
func (f *Machine) Level() uint64 { return f.level.Load() }

// Segment returns the statistics of the segment after the last applied entry, or nil before the first one.
func (f *Machine) Segment() *shm.Stats { return f.segment.Load() }

// tableLeaseCost is an upper bound for the heap that a lease of the table takes without its key, doubled for the
// garbage collector.
const tableLeaseCost = 224

// LeaseMemory returns roughly the bytes that the leases of the table take. They are not in the segment.
func (f *Machine) LeaseMemory() int64 { return LeaseCost(f.leases.Load(), f.leasedBytes.Load()) }

// LeaseCost returns the part of LeaseMemory for a number of leases whose keys have the given total length.
func LeaseCost(leases, keyBytes int64) int64 { return leases*tableLeaseCost + keyBytes }

// CounterSize returns the number of expiring counters, and the total length of their keys. While the group's level does
// not mark counters, it includes all leases of the table.
func (f *Machine) CounterSize() (counters, keyBytes int64) {
	if f.Level() < command.LevelCounters {
		return f.leases.Load(), f.leasedBytes.Load()
	}
	return f.counters.Load(), f.counterKeys.Load()
}

// Feed returns the latest changes of the table.
func (f *Machine) Feed() *Feed { return &f.changes }

// SpacesApplied returns the index up to which readers see all changes of keys outside the table.
func (f *Machine) SpacesApplied() uint64 { return f.spaces.applied.Load() }

// Halted returns the reason why the state machine has halted, or nil.
func (f *Machine) Halted() error {
	if h := f.halted.Load(); h != nil {
		return h
	}
	return nil
}

// Failed returns a channel that is closed when the state machine halts.
func (f *Machine) Failed() <-chan struct{} { return f.failed }

// Stalled reports whether Apply waits for shared memory.
func (f *Machine) Stalled() bool { return f.stalled.Load() != nil }

// Range returns the keys of a range in a key space other than the table. They must not be modified.
func (f *Machine) Range(space command.Space, key, end []byte) []*KeyValue {
	f.spaces.mu.RLock()
	defer f.spaces.mu.RUnlock()
	return f.spaces.keys[space].list(key, end)
}

// Any reports whether Range would return a key.
func (f *Machine) Any(space command.Space, key, end []byte) bool {
	f.spaces.mu.RLock()
	defer f.spaces.mu.RUnlock()
	for range f.spaces.keys[space].between(key, end) {
		return true
	}
	return false
}

// RecordsChanged returns a channel that is closed at the next change of the group's own records.
func (f *Machine) RecordsChanged() <-chan struct{} {
	f.spaces.mu.Lock()
	defer f.spaces.mu.Unlock()
	return f.spaces.recorded.wait()
}
