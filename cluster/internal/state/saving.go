package state

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/raftproxy/raftproxy/cluster/internal/command"
	"github.com/raftproxy/raftproxy/cluster/raft"
	"github.com/raftproxy/raftproxy/shm"
)

// savedState is the state from which a snapshot is written.
type savedState struct {
	picture *shm.Picture
	group   groupState
}

// PrepareSnapshot captures the state at the applied index. The time that this takes does not depend on the size
// of the table.
func (f *Machine) PrepareSnapshot() any {
	group := groupState{
		members:  f.members.Load(),
		limits:   *f.limits.Load(),
		sessions: cloneSessions(f.sessions),
		level:    f.level.Load(),
	}
	if group.level > 0 {
		group.spaces = f.spaces.clone()
	}
	return &savedState{picture: f.w.Picture(), group: group}
}

// SnapshotReserve is the disk space that must be free in addition to the size of the keys in a snapshot. A snapshot
// also has sessions and checksums, and the log grows in the meantime.
const SnapshotReserve = 4 << 20

// SnapshotSpace returns the free disk space in bytes that a snapshot of the current state needs. It never blocks.
func (f *Machine) SnapshotSpace() uint64 {
	kv := f.KVSize()
	size := SnapshotReserve + kv.Keys + kv.Leases + kv.History + f.leases.Load()*leaseCost
	if table := f.segment.Load(); table != nil {
		size += command.Usage(uint64(table.Keys), table.Bytes)
	}
	return uint64(size)
}

// SaveSnapshot writes a state that PrepareSnapshot has captured. Other commands are applied at the same time.
func (f *Machine) SaveSnapshot(state any, w io.Writer, stop <-chan struct{}) error {
	s := state.(*savedState)
	interrupted := func() error {
		select {
		case <-stop:
			return raft.ErrSnapshotStopped
		default:
			return nil
		}
	}
	if f.halted.Load() != nil {
		// The snapshot would lack entries that the library counts as applied.
		return raft.ErrSnapshotAborted
	}
	need, free := f.SnapshotSpace(), f.free()
	if free < need {
		f.log.Error().Uint64("free_mib", free>>20).Uint64("needed_mib", need>>20).
			Msg("cannot save a snapshot: not enough disk space")
		return raft.ErrSnapshotAborted
	}
	begin := time.Now()
	head := headOf(s.picture)
	switch err := writeSnapshot(w, head, s.picture.Entries(), s.group, interrupted); {
	case errors.Is(err, raft.ErrSnapshotStopped), errors.Is(err, raft.ErrSnapshotAborted): // the cause was logged already
		return err
	case err != nil:
		f.log.Error().Err(err).Msg("cannot save a snapshot")
		return raft.ErrSnapshotAborted
	}
	f.unverified.Store(&TableState{head.applied, head.hash + s.group.hash()})
	report(f.saved, begin)
	f.log.Info().Uint64("applied", head.applied).Uint64("keys", head.count).
		Dur("took", time.Since(begin)).Msg("snapshot saved")
	return nil
}

// RestoreSnapshot replaces the state by the content of a snapshot. If the snapshot cannot be used, the state machine
// halts, and RestoreSnapshot waits until the node is closed, since the library would end the process after an error.
func (f *Machine) RestoreSnapshot(r io.Reader, stop <-chan struct{}) error {
	if f.halted.Load() != nil {
		<-stop
		return raft.ErrSnapshotStopped
	}
	if err := f.restore(r, stop); err != nil {
		if !errors.Is(err, raft.ErrSnapshotStopped) {
			f.Halt(fmt.Errorf("restoring a snapshot: %w", err))
			<-stop
		}
		return raft.ErrSnapshotStopped
	}
	return nil
}

func (f *Machine) restore(r io.Reader, stop <-chan struct{}) error {
	in, head, err := newSnapshotReader(r)
	if err != nil {
		return err
	}
	begin, stopped := time.Now(), false
	again := func(err error) bool {
		if !refused(err) {
			return false
		}
		stopped = !f.stall(err, stop)
		return !stopped
	}
	size, leased := f.size(), []leasedKey(nil)
	err = f.w.Replace(head.applied, head.revision, min(head.count, size), size, again, func() (shm.Entry, error) {
		select {
		case <-stop:
			return shm.Entry{}, raft.ErrSnapshotStopped
		default:
			e, err := in.next()
			if err == nil && e.Token != 0 {
				leased = append(leased, leasedKey{bytes.Clone(e.Key), e.Token})
			}
			return e, err
		}
	})
	switch {
	case stopped:
		return raft.ErrSnapshotStopped
	case err != nil:
		return err
	}
	f.resumed()
	stats := f.w.Stats()
	if stats.StateHash != head.hash || uint64(stats.Keys) != head.count {
		return fmt.Errorf("%w: its header has state hash %016x and %d keys, but the content has %016x and %d",
			errSnapshotDamaged, head.hash, head.count, stats.StateHash, stats.Keys)
	}
	f.sessions = in.group.sessions
	f.limits.Store(&in.group.limits)
	f.level.Store(in.group.level)
	if in.group.spaces == nil {
		in.group.spaces = newSpaces()
	}
	f.spaces.replace(in.group.spaces, leased)
	f.setMembers(in.group.members)
	f.noteSegment()
	f.changes.begin(stats.Revision)
	f.states.begin(TableState{head.applied, f.hash()})
	report(f.restored, begin)
	f.log.Info().Uint64("applied", head.applied).Uint64("keys", head.count).
		Dur("took", time.Since(begin)).Msg("snapshot restored")
	f.answerRestored()
	return nil
}

// answerRestored answers the calls whose commands are contained in the snapshot, since Apply does not receive
// these commands on this node.
func (f *Machine) answerRestored() {
	s := f.sessions[f.origin]
	if s == nil {
		if f.registered { // it is unknown which commands were applied before the session ended
			f.calls.Terminated(f.removed(), true)
		}
		return
	}
	f.own = s
	f.noteRegistered()
	var applied []uint64
	for _, seq := range f.calls.Outstanding() {
		if s.has(seq) {
			applied = append(applied, seq)
		}
	}
	f.wake(applied)
}

// report passes the time since begin to a function, unless that is nil.
func report(to func(time.Duration), begin time.Time) {
	if to != nil {
		to(time.Since(begin))
	}
}
