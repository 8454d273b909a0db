package cluster

import (
	"cmp"
	"slices"
	"sync"
	"time"

	"github.com/raftproxy/raftproxy/cluster/internal/command"
	"github.com/raftproxy/raftproxy/cluster/raft"
)

const (
	currentWithin = time.Second     // a member with less lag may lead, and counts when the voters change
	behindAfter   = 2 * time.Second // from this lag, Status reports that a member is catching up
	stalledAfter  = 5 * time.Second // how long an entry must wait without any commit before Status reports it
	// congestedAfter, plus the time for the disks, is how long the oldest of congestedEntries must wait. A few
	// large values are no reason to move: they may take as long under any leader.
	congestedAfter   = 3 * time.Second
	congestedEntries = 64
	progressSamples  = int(time.Minute / watchInterval)
)

// CatchingUp describes a member whose log lacks entries that were committed seconds ago.
type CatchingUp struct {
	Entries uint64 `json:"entries"` // committed entries that its log lacks
	// While the member receives a snapshot, SnapshotBytes is its size, and ReceivedBytes the part that has arrived.
	SnapshotBytes uint64 `json:"snapshot_bytes,omitempty"`
	ReceivedBytes uint64 `json:"received_bytes,omitempty"`
}

// progress measures how far each member is behind. It compares the positions of the logs, since a member that receives
// no entries does not learn the commit index. It is safe for concurrent use.
type progress struct {
	id    raft.ID
	raft  *raft.Replica
	peers *peers

	mu      sync.Mutex
	samples []progressSample // oldest first
}

type progressSample struct {
	at                 time.Time
	committed, written uint64 // the commit index of the group, and the last index of its leader
	term               uint64 // the term of the last entry that a majority has stored
}

// lag is the last known state of a member's log.
type lag struct {
	CatchingUp
	index  uint64        // index of its last entry
	term   uint64        // term of that entry
	age    time.Duration // how long it had lacked a committed entry at the time of its report, up to a minute
	sync   time.Duration
	synced uint64 // index of its last entry when sync was measured
}

// current reports whether the member keeps up with the group, and has the log up to index.
func (l lag) current(index uint64) bool {
	return l.index >= max(index, 1) && l.age < currentWithin && l.SnapshotBytes == 0
}

// lacks reports whether a committed entry is missing. A former leader may have more entries, but from an earlier term.
func (l lag) lacks(s progressSample) bool { return l.index < s.committed || l.term < s.term }

// of returns the lag of a member: from this node's log, or from the member's last status message.
func (p *progress) of(id raft.ID) (l lag) {
	at, snapshot := time.Now(), (*raft.IncomingSnapshot)(nil)
	if log, open := p.raft.LogState(); open && id == p.id {
		l.index, l.term, l.sync, snapshot = log.Last.Index, log.Last.Term, log.Latency, p.raft.IncomingSnapshot()
	} else if peer, ok := p.peers.inGroup(id); ok && peer.Log != nil {
		l.index, l.term, l.sync, snapshot, at = peer.Log.Index, peer.Log.LastEntry.Term, peer.Sync, peer.Snapshot, peer.at
	} else {
		return l
	}
	l.synced = l.index
	if acknowledged := p.raft.Acknowledged(id); acknowledged > 0 && p.raft.Leads() { // a leader has newer information
		if term := p.raft.Leader().Term; l.term < term {
			l.index, l.term = acknowledged, term
		}
		l.index, at = max(l.index, acknowledged), time.Now()
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	for i := len(p.samples) - 1; i >= 0 && l.lacks(p.samples[i]); i-- {
		s := p.samples[i]
		l.Entries, l.age = max(l.Entries, 1, s.committed-min(s.committed, l.index)), max(0, at.Sub(s.at))
	}
	if snapshot != nil && l.Entries > 0 {
		l.SnapshotBytes, l.ReceivedBytes = snapshot.Size, snapshot.Received
	}
	return l
}

// ago returns the newest sample that is at least d old, or the zero value.
func (p *progress) ago(d time.Duration) progressSample {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, s := range slices.Backward(p.samples) {
		if time.Since(s.at) >= d {
			return s
		}
	}
	return progressSample{}
}

// sample records the commit index. Entries that a majority of the voters has stored count as committed.
func (p *progress) sample() {
	var stored []lag
	for _, m := range cmp.Or(p.peers.members(), &command.Membership{}).Members {
		if m.Role == command.Voter {
			stored = append(stored, p.of(m.ID))
		}
	}
	log, _ := p.raft.LogState()
	s := progressSample{at: time.Now(), committed: log.Committed, written: p.of(p.raft.Leader().ID).index}
	if len(stored) > 0 {
		slices.SortFunc(stored, func(a, b lag) int {
			return cmp.Or(cmp.Compare(a.term, b.term), cmp.Compare(a.index, b.index))
		})
		majority := stored[(len(stored)-1)/2]
		s.committed, s.term = max(s.committed, majority.index), majority.term
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.samples = append(p.samples[max(0, len(p.samples)-progressSamples):], s)
}

// congested reports whether the present leader has a backlog that the disks do not explain.
func (p *progress) congested() bool {
	limit := congestedAfter
	for id := range p.raft.Voters() {
		limit = max(limit, congestedAfter+slowFactor*p.of(id).sync)
	}
	then, now := p.ago(limit), p.ago(0)
	crawls := then.committed < now.committed && now.committed < then.written // package raft handles a standstill
	return crawls && then.at.After(p.raft.Leader().Since) && now.written >= now.committed+congestedEntries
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
	then, now := n.progress.ago(stalledAfter), n.progress.ago(0)
	waiting := then.committed >= now.committed && min(then.written, now.written) > now.committed
	healthy := n.ready.serving() && n.ready.fault() == nil && n.progress.of(n.id).Entries == 0
	return waiting || healthy && n.Contact().Stale
}
