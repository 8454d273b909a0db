package raft

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/lni/dragonboat/v4/raftio"
)

// Leadership identifies the leader of the group. It is replaced at each change. It is also replaced when the link to
// the leader has been reestablished, so that callers send their requests again.
type Leadership struct {
	ID      ID // 0 if this member knows no leader
	Term    uint64
	Since   time.Time // time when ID last changed
	changed chan struct{}
}

// Changed returns a channel that is closed when there is a newer Leadership.
func (l *Leadership) Changed() <-chan struct{} { return l.changed }

// Leader returns the current Leadership.
func (r *Replica) Leader() *Leadership { return r.events.leader.Load() }

// Leads reports whether this member is the leader.
func (r *Replica) Leads() bool { return r.Leader().ID == r.cfg.ID }

// LeaderChanges returns the number of leaders that were elected since this member first knew one.
func (r *Replica) LeaderChanges() uint64 { return r.events.changes.Load() }

// events receives the library's notifications. The library calls the methods of events from one goroutine and waits for
// them to return, so these methods must not block or call the library.
type events struct {
	leader   atomic.Pointer[Leadership]
	changes  atomic.Uint64 // result of LeaderChanges
	onChange func(*Leadership)

	mu      sync.Mutex // held while leader is replaced
	elected uint64     // term of the last known leader, 0 before the first
}

// lastElected returns the term of the last known leader.
func (e *events) lastElected() uint64 {
	e.mu.Lock()
	defer e.mu.Unlock()
	return e.elected
}

// Reconnected is called when the link to a member is up again.
func (r *Replica) Reconnected(id ID) {
	r.followers.reconnected(id)
	e := &r.events
	e.mu.Lock()
	defer e.mu.Unlock()
	if old := e.leader.Load(); old.ID == id {
		e.leader.Store(&Leadership{ID: id, Term: old.Term, Since: old.Since, changed: make(chan struct{})})
		close(old.changed)
	}
}

// LeaderUpdated implements raftio.IRaftEventListener.
func (e *events) LeaderUpdated(info raftio.LeaderInfo) {
	e.mu.Lock()
	defer e.mu.Unlock()
	old := e.leader.Load()
	if old.ID == ID(info.LeaderID) && old.Term == info.Term {
		return
	}

	next := &Leadership{ID: ID(info.LeaderID), Term: info.Term, Since: time.Now(), changed: make(chan struct{})}
	if old.ID == next.ID {
		next.Since = old.Since
	}
	e.leader.Store(next)

	if next.ID != 0 && next.Term > e.elected { // in the same term it is the same leader, which was unknown for a while
		if e.elected != 0 {
			e.changes.Add(1)
		}
		e.elected = next.Term
	}

	close(old.changed)
	e.onChange(next)
}
