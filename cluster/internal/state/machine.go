package state

import (
	"errors"
	"fmt"
	"math"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/rs/zerolog"

	"github.com/raftproxy/raftproxy/cluster/internal/command"
	"github.com/raftproxy/raftproxy/cluster/raft"
	"github.com/raftproxy/raftproxy/shm"
)

// Calls are the calls of this process that wait for their commands. The methods must not block.
type Calls interface {
	// Registered reports that the session of this process has begun.
	Registered()
	// Outstanding returns the sequences of the commands that calls wait for.
	Outstanding() []uint64
	// Found passes the keys that a transaction of a KV has found. Applied follows.
	Found(seq uint64, found [][]*KeyValue)
	// Applied passes the outcome of a command, once readers can see its effect. limits are the group's limits.
	Applied(seq uint64, out command.Outcome, limits command.Limits)
	// Terminated reports that no member applies further commands of this process: its member was removed, or another
	// process has registered for it. If inDoubt is set, outstanding commands may have been applied before that.
	Terminated(removed, inDoubt bool)
}

// Config configures a Machine. The functions may be nil.
type Config struct {
	Segment *shm.Writer
	Self    raft.ID
	Origin  uint64 // session of this process
	Calls   Calls
	Logger  zerolog.Logger
	// HistoryBytes limits the memory for the latest changes, separately for the table and a KV. 0 means the default.
	HistoryBytes int64
	// FreeDisk returns the free space for snapshots, and SnapshotSize the size of the newest one, in bytes.
	FreeDisk, SnapshotSize func() uint64
	// Saved and Restored get the time that a snapshot has taken.
	Saved, Restored func(time.Duration)
	// TestValue returns the value that this member stores instead of the given one. Only tests set it.
	TestValue func(value []byte) []byte
}

// Machine applies the commands of the Raft log to the table.
//
// All members must arrive at the same table, so Apply depends only on the log, never on this node's settings or clock.
// It must not skip an entry that only this node fails to apply. When shared memory is full, it waits. After any other
// failure the state machine halts: it applies no more entries, and takes no snapshot. The log keeps the entries that
// were not applied, for the next start.
type Machine struct {
	w      *shm.Writer
	self   raft.ID
	origin uint64
	calls  Calls
	log    zerolog.Logger
	stop   chan struct{} // closed when the node closes, to end a wait in Apply
	free   func() uint64 // returns the free space on the disk of the snapshots, in bytes
	size   func() uint64 // returns the size of the newest snapshot in bytes
	// Tests replace these.
	put  func(index uint64, o *command.Operation) error
	wake func(seqs []uint64)

	// Only calls of the Raft library use the following fields. The library makes one call at a time.
	sessions   map[uint64]*sessionState // by origin; a member has at most one
	own        *sessionState            // session of this process, also after it has ended
	registered bool                     // calls knows that the session of this process has begun
	woken      []uint64                 // sequences of this process that Apply has applied; reused between calls
	cmd        command.Command          // reused between calls
	chosen     []*command.Operation     // operations that cmd executes; reused between calls

	spaces  *spaces
	level   atomic.Uint64 // the group's feature version according to the log, 0 for none
	members atomic.Pointer[command.Membership]
	limits  atomic.Pointer[command.Limits]
	// owners has the member of each session, by origin. The map is replaced, never changed.
	owners atomic.Pointer[map[uint64]raft.ID]
	// changed has an element after a change of the members.
	changed chan struct{}

	segment     atomic.Pointer[shm.Stats] // statistics of the segment after the last Commit
	leases      atomic.Int64              // number of leases of the table at that time
	leasedBytes atomic.Int64              // total length of their keys
	counters    atomic.Int64              // like leases, only for counters
	counterKeys atomic.Int64              // like leasedBytes, only for counters
	changes     Feed
	states      states
	// unverified is the state in the snapshot that was saved last, until VerifySnapshot has read it.
	unverified atomic.Pointer[TableState]
	damaged    atomic.Pointer[error] // result of VerifySnapshot
	// saved and restored get the time that a snapshot has taken.
	saved, restored func(time.Duration)
	halted          atomic.Pointer[haltError]
	// stalled is the reason why Apply waits, nil if it does not.
	stalled atomic.Pointer[string]
	// failed is closed when the state machine halts.
	failed chan struct{}
	once   sync.Once
}

// haltError is the reason why a state machine has halted.
type haltError struct{ err error }

func (h *haltError) Error() string { return "the table has stopped: " + h.err.Error() }
func (h *haltError) Unwrap() error { return h.err }

// stallRetry is the time between two attempts of Apply to write to shared memory.
const stallRetry = 200 * time.Millisecond

// New returns a state machine with an empty table, as it is before the first entry of the log.
func New(cfg Config, first *command.Membership, limits command.Limits) *Machine {
	f := &Machine{
		w: cfg.Segment, self: cfg.Self, origin: cfg.Origin, calls: cfg.Calls, log: cfg.Logger,
		free: cfg.FreeDisk, size: cfg.SnapshotSize, saved: cfg.Saved, restored: cfg.Restored,
		sessions: make(map[uint64]*sessionState), spaces: newSpaces(),
		stop: make(chan struct{}), failed: make(chan struct{}), changed: make(chan struct{}, 1),
	}
	if f.free == nil {
		f.free = func() uint64 { return math.MaxUint64 }
	}
	if f.size == nil {
		f.size = func() uint64 { return 0 }
	}
	f.Begin(first, limits)
	f.changes.size = maxFeedBuffer
	if cfg.HistoryBytes > 0 {
		f.changes.size, f.spaces.history.limit = int(min(maxFeedBuffer, cfg.HistoryBytes)), min(maxHistory, cfg.HistoryBytes)
	}
	f.changes.begin(f.w.Stats().Revision)
	f.noteOwners()
	f.put, f.wake = f.putOnce, f.answer
	if cfg.TestValue != nil {
		f.put = func(index uint64, o *command.Operation) error {
			changed := *o
			changed.Value = cfg.TestValue(o.Value)
			return f.putOnce(index, &changed)
		}
	}
	return f
}

// Begin sets the initial members and limits of the group, which are not in the log.
func (f *Machine) Begin(first *command.Membership, limits command.Limits) {
	f.members.Store(first)
	f.limits.Store(&limits)
}

var (
	_ raft.StateMachine = (*Machine)(nil)
	_ raft.Verifier     = (*Machine)(nil)
)

// Apply applies committed commands, and then wakes the calls that wait for them.
func (f *Machine) Apply(entries []raft.Entry) {
	if f.halted.Load() != nil {
		return
	}
	f.woken = f.woken[:0]
	last := uint64(0)
	for i := range entries {
		if i == 0 || stateBefore(entries[i-1].Index) != stateBefore(entries[i].Index) {
			f.states.record(entries[i].Index, f.hash())
		}
		if err := f.apply(&entries[i]); err != nil {
			if err != errReleased {
				f.Halt(fmt.Errorf("log entry %d: %w", entries[i].Index, err))
			}
			break
		}
		last = entries[i].Index
	}
	if last > 0 {
		f.w.Commit(last)
		f.noteSegment()
		f.changes.publish(f.segment.Load().Revision)
	}
	f.cmd.Reset() // otherwise it would keep the entry in memory
	clear(f.chosen)
	// Calls are woken after Commit, so that each call finds its own set.
	registered := f.ownerOf(f.origin) == f.self
	if registered {
		f.noteRegistered()
	}
	f.wake(f.woken)
	if !registered && f.registered {
		// No member applies further commands of this process, wherever they are in the log.
		f.calls.Terminated(f.removed(), false)
	}
}

// apply applies one command. Readers see the effect after Commit.
func (f *Machine) apply(e *raft.Entry) error {
	c := &f.cmd
	if err := c.Decode(e.Cmd); err != nil {
		return err
	}
	switch c.Kind {
	case command.KindRegister:
		f.register(e.Index, c)
		return nil
	case command.KindSetMember, command.KindAddMember, command.KindSetRole, command.KindRemoveMember:
		if now, next := f.members.Load(), f.members.Load().After(e.Index, c); next != now {
			f.setMembers(next)
		}
		return nil
	case command.KindLimit:
		_, err := f.transact(e.Index, c)
		return err
	case command.KindLevel:
		before := f.level.Load()
		if c.Level <= before {
			return nil // several members may have proposed it
		}
		f.level.Store(c.Level)
		f.spaces.raise(before, c.Level, c.Revision)
		if before >= command.LevelTransaction {
			return nil // the revisions of the table are high enough since then
		}
		if err := f.w.Raise(e.Index, c.Revision); err != nil {
			return err
		}
		// If the group was restored from a backup, its log lacks the changes before that. So clients cannot continue
		// from an earlier revision.
		f.changes.forget(f.w.Stats().Revision)
		return nil
	case command.KindWrite, command.KindTransaction:
	}
	s := f.sessions[c.Origin]
	if s == nil {
		return nil // the session has ended
	}
	// A call succeeds only if this very command was applied, now or earlier.
	switch s.admit(c.Seq, c.Low) {
	case admitNew:
		if f.level.Load() < command.LevelTransaction {
			c.Time = 0 // the snapshots of earlier versions have no field for the time of a change
		}
		if c.Space == command.SpaceLocks {
			f.w.Commit(e.Index - 1) // the next holder wakes before the batch ends, and must see the previous holder's writes
		}
		out, err := f.transact(e.Index, c)
		if err != nil {
			return err
		}
		if c.Kind == command.KindWrite && out.Refused == command.NotRefused {
			out = command.Outcome{} // earlier versions do not store it, and all members must have the same snapshots
		}
		if out != (command.Outcome{}) {
			s.outcomes[c.Seq] = out
		}
	case admitAbandoned:
		return nil
	case admitDuplicate:
	}
	if c.Origin == f.origin {
		f.woken = append(f.woken, c.Seq)
	}
	return nil
}

// answer passes the outcomes of this process's commands to the calls that wait for them.
func (f *Machine) answer(seqs []uint64) {
	for _, seq := range seqs {
		f.calls.Applied(seq, f.own.outcomes[seq], f.Limits())
	}
}

// noteRegistered is called when the log has the session of this process.
func (f *Machine) noteRegistered() {
	if !f.registered {
		f.registered = true
		f.calls.Registered()
	}
}

// removed reports whether this member was removed from the group.
func (f *Machine) removed() bool { return f.members.Load().ByID(f.self) == nil }

// noteSegment publishes the statistics of the segment, and the number of its leases.
func (f *Machine) noteSegment() {
	stats := f.w.Stats()
	stats.StateHash = f.hash()
	leases := f.spaces.leases[command.SpaceTable]
	f.leases.Store(int64(leases.len()))
	f.leasedBytes.Store(leases.keyBytes)
	f.counters.Store(int64(leases.counters.Len()))
	f.counterKeys.Store(leases.counterKeyBytes)
	f.segment.Store(&stats)
}

// hash returns a hash of the state that must be equal on all members.
func (f *Machine) hash() uint64 { return f.w.Stats().StateHash + f.spaces.hash() }

// register begins the session of a member's new process, and ends the session of its previous process. The command
// names the session that it ends, so a late or duplicate registration does not bring an old session back.
func (f *Machine) register(index uint64, c *command.Command) {
	members := f.members.Load()
	m := members.ByID(c.Member.ID)
	if m == nil || f.OriginOf(m.ID) != c.Replaces || c.Origin == c.Replaces {
		return
	}
	delete(f.sessions, c.Replaces)
	f.sessions[c.Origin] = newSessionState(m.ID)
	if c.Origin == f.origin {
		f.own = f.sessions[c.Origin]
	}
	if c.Member.Address != "" && c.Member.Address != m.Address {
		moved := *m
		moved.Address = c.Member.Address
		f.setMembers(members.With(index, moved))
	}
	f.noteOwners()
}

// OriginOf returns the origin of a member's session, 0 if it has none.
func (f *Machine) OriginOf(id raft.ID) uint64 {
	for origin, owner := range *f.owners.Load() {
		if owner == id {
			return origin
		}
	}
	return 0
}

// ownerOf returns the member that a session belongs to, 0 if there is no such session.
func (f *Machine) ownerOf(origin uint64) raft.ID { return (*f.owners.Load())[origin] }

// noteOwners updates owners. It must be called after every change of sessions.
func (f *Machine) noteOwners() {
	owners := make(map[uint64]raft.ID, len(f.sessions))
	for origin, s := range f.sessions {
		owners[origin] = s.member
	}
	f.owners.Store(&owners)
}

// setMembers replaces the membership, and ends the sessions of members that were removed.
func (f *Machine) setMembers(members *command.Membership) {
	for origin, s := range f.sessions {
		if members.ByID(s.member) == nil {
			delete(f.sessions, origin)
		}
	}
	f.members.Store(members)
	f.noteOwners()
	select {
	case f.changed <- struct{}{}:
	default:
	}
}

// errReleased reports that the node was closed while a command waited for shared memory.
var errReleased = errors.New("closed while waiting for room in the segment")

// refused reports whether the system has refused shared memory. Unlike other errors, this one may be transient.
func refused(err error) bool {
	if err == nil {
		return false
	}
	var errno syscall.Errno
	return errors.Is(err, shm.ErrNoSpace) || errors.As(err, &errno)
}

// write applies an operation to a key of the table. It waits while the system refuses shared memory.
func (f *Machine) write(index uint64, o *command.Operation) error {
	before := uint64(0)
	if f.spaces.leased(command.SpaceTable) {
		old, _ := f.w.Get(o.Key)
		before = old.Token
	}
	switch {
	case o.Op == command.OpDelete:
		o.Lease = 0
	case o.Options&command.KeepLease != 0:
		o.Lease = before
	}
	for {
		err := f.put(index, o)
		if !refused(err) {
			f.spaces.move(o.Key, before, o.Lease)
			f.resumed()
			return err
		}
		if f.w.Applied() < index-1 { // Commit frees the values that earlier entries have replaced
			f.w.Commit(index - 1)
			continue
		}
		if !f.stall(err, f.stop) {
			// The state lacks this entry, so SaveSnapshot must not save it.
			f.halted.CompareAndSwap(nil, &haltError{errReleased})
			return errReleased
		}
	}
}

// stall waits before the next attempt to write. It returns false if stop was closed.
func (f *Machine) stall(err error, stop <-chan struct{}) bool {
	reason := err.Error()
	if f.stalled.Swap(&reason) == nil {
		f.log.Error().Err(err).
			Msg("cannot write to shared memory: this node applies no changes until shared memory is writable again")
	}
	select {
	case <-time.After(stallRetry):
		return true
	case <-stop:
		return false
	}
}

// resumed is called after a successful write.
func (f *Machine) resumed() {
	if f.stalled.Swap(nil) != nil {
		f.log.Info().Msg("shared memory is writable again: this node continues to apply changes")
	}
}

func (f *Machine) putOnce(index uint64, o *command.Operation) error {
	existed, err := true, error(nil)
	if o.Op == command.OpDelete {
		existed, err = f.w.Delete(index, o.Key)
	} else {
		err = f.w.Put(index, o.Key, o.Value, shm.Note{Changed: o.Changed, Token: o.Lease})
	}
	if existed && err == nil {
		f.changes.add(index, f.w.Stats().Revision, o)
	}
	return err
}

// Halt stops applying until the next start.
func (f *Machine) Halt(err error) {
	f.once.Do(func() {
		f.halted.Store(&haltError{err})
		close(f.failed)
		f.log.Error().Err(err).Msg("the table has stopped: this node no longer applies changes")
	})
}

// Fault returns the reason why nothing is applied at the moment, or nil.
func (f *Machine) Fault() error {
	if h := f.halted.Load(); h != nil {
		return h
	}
	if reason := f.stalled.Load(); reason != nil {
		return errors.New("the table is waiting for shared memory: " + *reason)
	}
	return nil
}

// MayPropose reports whether a command from another member is allowed in the log. A command that cannot be decoded
// would halt all members, and a member may only use its own session.
func (f *Machine) MayPropose(from raft.ID, text []byte) bool {
	var c command.Command
	if c.Decode(text) != nil {
		return false
	}
	owner := f.ownerOf(c.Origin) // 0: this member may not have applied the registration yet
	return (c.Kind != command.KindRegister || c.Member.ID == from) && (owner == 0 || owner == from)
}

// Stop ends a wait for shared memory in Apply. It must be called at most once.
func (f *Machine) Stop() { close(f.stop) }
