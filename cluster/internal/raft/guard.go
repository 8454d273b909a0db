package raft

import (
	"sync"
	"time"

	pb "github.com/lni/dragonboat/v4/raftpb"
)

// LastEntry identifies the last entry of a log. A log is ahead of another one if its last entry has a
// later term, or the same term and a higher index.
type LastEntry struct {
	Term  uint64 `json:"log_term"`
	Index uint64 `json:"log_index"`
}

// Covers reports whether a log that ends at e contains all acknowledged entries of a log that ends at o.
func (e LastEntry) Covers(o LastEntry) bool {
	if e.Term != o.Term {
		return e.Term > o.Term
	}
	return e.Index >= o.Index
}

// Position records how far a member has come: it may have voted in Term, and may have acknowledged all
// entries up to LastEntry.
type Position struct {
	Term uint64 `json:"term"`
	LastEntry
	By ID `json:"by,omitempty"` // another member whose log reaches LastEntry
}

// Valid reports whether a log can reach the position. A member could never catch up with a higher one.
func (p Position) Valid() bool {
	return p.Term <= highestTerm && p.LastEntry.Term <= p.Term && p.Index <= highestTerm
}

// Max returns the later of the two terms, with the LastEntry that is ahead of the other.
func (p Position) Max(o Position) Position {
	p.Term = max(p.Term, o.Term)
	if !p.Covers(o.LastEntry) {
		p.LastEntry = o.LastEntry
		p.By = o.By
	}
	return p
}

// VoteGuard makes a member honor the votes and acknowledgments of its earlier processes. Its own disk may not have
// them, since the data directory may be an older copy. So at every start, package cluster asks the other members for
// the positions of their logs, and passes the highest one to the guard. The guard then drops messages that would
// violate these rules:
//
//   - The member has no vote left in the term of the position, and ignores leaders of earlier terms.
//   - Until the member's log reaches the position, it does not campaign, and votes only for members
//     whose logs reach it.
//   - A leader may count on entries that the member has lost, and declare them committed. So the member
//     accepts a commit index only up to the last entry that this process has acknowledged.
type VoteGuard struct {
	Position Position  // how far the member may have come before its start
	Since    time.Time // time of the call of Require
	log      *logStore

	mu    sync.Mutex
	term  uint64 // term in which acked was acknowledged
	acked uint64 // highest index that this process has acknowledged
}

// Require sets the position. Before the first call, all messages are dropped.
func (r *Replica) Require(p Position) *VoteGuard {
	g := &VoteGuard{Position: p, Since: time.Now(), log: r.log.Load()}
	r.guard.Store(g)
	return g
}

// Guard returns the result of the last Require, or nil before the first.
func (r *Replica) Guard() *VoteGuard { return r.guard.Load() }

// CaughtUp reports whether the member's log reaches the position.
func (g *VoteGuard) CaughtUp() bool { return g.log.last.Load().Covers(g.Position.LastEntry) }

// receive reports whether a message from another member should be delivered to the Raft node. If the message is a
// heartbeat, and this process has not acknowledged the log up to the heartbeat's commit index, receive clears that
// commit index.
func (g *VoteGuard) receive(m *pb.Message) bool {
	hasTerm := m.Term != 0 // a forwarded proposal has none
	if hasTerm && m.Term < g.Position.Term {
		return false
	}

	switch m.Type {
	case pb.RequestVote, pb.RequestPreVote:
		if m.Term <= g.Position.Term {
			return false // an earlier process may have voted for another member
		}
		candidate := LastEntry{Term: m.LogTerm, Index: m.LogIndex}
		return candidate.Covers(g.Position.LastEntry) || g.CaughtUp()

	case pb.TimeoutNow:
		return g.CaughtUp()

	case pb.Heartbeat:
		// For example, suppose that an earlier process of this member acknowledged entry 100, and the current process starts
		// from a copy of the log that ends at entry 80. The leader's heartbeats still say that entry 100 is committed.
		g.mu.Lock()
		acknowledged := m.Term == g.term && m.Commit <= g.acked
		if !acknowledged {
			m.Commit = 0
		}
		g.mu.Unlock()
	}
	return true
}

// send reports whether an outgoing message from the Raft node may be sent.
func (g *VoteGuard) send(m *pb.Message) bool {
	switch m.Type {
	case pb.RequestVote, pb.RequestPreVote:
		return m.Term > g.Position.Term && g.CaughtUp()

	case pb.ReplicateResp:
		if !m.Reject {
			g.mu.Lock()
			if m.Term != g.term {
				g.term = m.Term
				g.acked = 0 // the new leader may replace entries that were acknowledged to the old one
			}
			g.acked = max(g.acked, m.LogIndex)
			g.mu.Unlock()
		}
	}
	return true
}
