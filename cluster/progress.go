package cluster

import (
	"slices"
	"sync"
	"time"

	"github.com/raftproxy/raftproxy/cluster/internal/command"
	"github.com/raftproxy/raftproxy/cluster/raft"
)

// This file finds out for Status whether the group commits entries, and which members are catching up. It compares the
// positions of the members' logs, since a member that receives no entries does not learn the commit index.

const (
	// stalledAfter is how long an entry must wait without any commit before Status reports it.
	stalledAfter = 5 * time.Second
	// behindAfter is how long a member must lack a committed entry before it counts as catching up.
	behindAfter = 2 * time.Second
	// progressSamples covers behindAfter and the longest interval between the status messages of a running member.
	progressSamples = int(time.Minute / watchInterval)
)

// CatchingUp describes a member whose log lacks entries that were committed seconds ago.
type CatchingUp struct {
	Entries uint64 `json:"entries"` // committed entries that its log lacks
	// While the member receives a snapshot, SnapshotBytes is its size, and ReceivedBytes the part that has arrived.
	SnapshotBytes uint64 `json:"snapshot_bytes,omitempty"`
	ReceivedBytes uint64 `json:"received_bytes,omitempty"`
}

// progress is the recent history of the group's commit index. It is safe for concurrent use.
type progress struct {
	mu      sync.Mutex
	samples []progressSample // oldest first
	moving  time.Time        // when the index last rose, or no entry was waiting
}

type progressSample struct {
	at        time.Time
	committed uint64
}

// add records the commit index, and whether the leader has entries after it.
func (p *progress) add(committed uint64, waiting bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	now := time.Now()
	if !waiting || len(p.samples) == 0 || committed > p.samples[len(p.samples)-1].committed {
		p.moving = now
	}
	p.samples = append(p.samples[max(0, len(p.samples)-progressSamples):], progressSample{now, committed})
}

// committedAt returns the commit index at a time, or 0 if it is not known.
func (p *progress) committedAt(t time.Time) uint64 {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, s := range slices.Backward(p.samples) {
		if !s.at.After(t) {
			return s.committed
		}
	}
	return 0
}

// stalled reports whether an entry has waited for stalledAfter, while none was committed.
func (p *progress) stalled() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return len(p.samples) > 0 && p.samples[len(p.samples)-1].at.Sub(p.moving) >= stalledAfter
}

// logReport is the last known state of a member's log.
type logReport struct {
	index    uint64 // index of the last entry
	snapshot *raft.IncomingSnapshot
	at       time.Time // zero if nothing is known
}

// logOf returns the state of a member's log: from this node's log, or from the member's last status message.
func (n *Node) logOf(id raft.ID) logReport {
	if log, open := n.raft.LogState(); open && id == n.id {
		return logReport{log.Last.Index, n.raft.IncomingSnapshot(), time.Now()}
	}
	if peer, ok := n.peers.inGroup(id); ok && peer.Log != nil {
		return logReport{peer.Log.Index, peer.Snapshot, peer.at}
	}
	return logReport{}
}

// noteProgress samples the commit index. Entries that a majority of the voters has stored count as committed.
func (n *Node) noteProgress() {
	members := n.peers.members()
	if members == nil {
		return
	}
	var stored []uint64
	for _, m := range members.Members {
		if m.Role == command.Voter {
			stored = append(stored, n.logOf(m.ID).index)
		}
	}
	log, _ := n.raft.LogState()
	committed := log.Committed
	if len(stored) > 0 {
		slices.Sort(stored)
		committed = max(committed, stored[(len(stored)-1)/2])
	}
	leader, _ := n.knownLeader()
	n.progress.add(committed, leader != 0 && n.logOf(leader).index > committed)
}

// commitsStalled reports whether the group commits nothing, although this node knows a leader and reaches it.
//
// Usually the leader then has entries that wait. If it does not even receive or store proposals, this node is stale,
// without being behind the others.
func (n *Node) commitsStalled() bool {
	id, _ := n.knownLeader()
	members := n.peers.members()
	if members == nil || members.ByID(id) == nil || !n.peers.reaches(*members.ByID(id)) {
		return false
	}
	healthy := n.ready.serving() && n.ready.fault() == nil && n.logOf(n.id).index >= n.progress.committedAt(time.Now())
	return n.progress.stalled() || healthy && n.Contact().Stale
}

// catchingUp returns how far a member is behind, or nil if it keeps up. In a busy group, each status message is
// outdated when it arrives, so catchingUp compares it with an earlier commit index.
func (n *Node) catchingUp(id raft.ID) *CatchingUp {
	log := n.logOf(id)
	committed := n.progress.committedAt(time.Now())
	if log.index >= committed || log.snapshot == nil && log.index >= n.progress.committedAt(log.at.Add(-behindAfter)) {
		return nil
	}
	c := &CatchingUp{Entries: committed - log.index}
	if s := log.snapshot; s != nil {
		c.SnapshotBytes, c.ReceivedBytes = s.Size, s.Received
	}
	return c
}
