package cluster

import (
	"cmp"
	"math"
	"slices"
	"sync"
	"time"

	"github.com/raftproxy/raftproxy/cluster/internal/command"
	"github.com/raftproxy/raftproxy/cluster/internal/raft"
)

const (
	currentWithin = time.Second     // a member with less lag may lead, and counts when the voters change
	behindAfter   = 2 * time.Second // from this lag, Status reports that a member is catching up
	stalledAfter  = 5 * time.Second // how long an entry must wait without any commit before Status reports it
	// congestedAfter and congestedEntries define congestion: at least congestedEntries entries are uncommitted, and the
	// oldest of them has waited for congestedAfter plus an allowance for slow disks. The minimum number of entries keeps a
	// few large values from causing a leadership transfer, since they may take just as long to commit under any leader.
	congestedAfter   = 3 * time.Second
	congestedEntries = 64
	progressSamples  = int(time.Minute / watchInterval)
)

// CatchingUp describes a member whose log or table lacks entries that were committed seconds ago.
type CatchingUp struct {
	Entries uint64 `json:"entries"` // entries that it has yet to receive or to apply
	// While the member receives a snapshot, SnapshotBytes is its size, and ReceivedBytes the part that has arrived.
	SnapshotBytes uint64 `json:"snapshot_bytes,omitempty"`
	ReceivedBytes uint64 `json:"received_bytes,omitempty"`
}

// progress measures how far behind each member is. It compares the members' log positions rather than relying on their
// commit indexes, because a member that receives no entries does not learn the group's commit index. progress is safe
// for concurrent use.
type progress struct {
	id      raft.ID
	raft    *raft.Replica
	peers   *peers
	visible func() uint64 // Node.visibleIndex

	mu      sync.Mutex
	samples []progressSample // oldest first
}

type progressSample struct {
	at                 time.Time
	committed, written uint64 // the commit index of the group, and the last index of its leader
	known              uint64 // the commit index that this node has received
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
	table  tableLag
}

// current reports whether the member's log is keeping up with the group and extends at least to index. A member needs
// nothing more to help commit entries.
func (l lag) current(index uint64) bool {
	return l.index >= max(index, 1) && l.age < currentWithin && l.SnapshotBytes == 0
}

// lacks reports whether the member's log is missing an entry that was committed at the time of sample s. It also
// compares terms, because a former leader may have a longer log whose last entries are from an earlier term.
func (l lag) lacks(s progressSample) bool { return l.index < s.committed || l.term < s.term }

// canLead is like current, but also requires that the member keeps up with applying its log. The Raft library does not
// campaign on a member that is behind in applying.
func (l lag) canLead(index uint64) bool { return l.current(index) && l.table.Age < currentWithin }

// tableAge returns how long the member's table has lacked a committed entry, whether or not its log has that entry.
func (l lag) tableAge() time.Duration { return max(l.age, l.table.Age) }

// tableLag describes how far a member lags in applying its log. Each member measures its own lag against the commit
// index that it knows, because a member with slow disks learns of a commit seconds after the others.
type tableLag struct {
	Applied uint64        `json:"applied"`       // index of the last applied entry
	Age     time.Duration `json:"age,omitempty"` // how long the next committed entry has waited
}

// unknownTable is the tableLag assumed for a member whose program version does not report one. With this value, only
// the lag of the member's log counts.
var unknownTable = tableLag{Applied: math.MaxUint64}

// ownTable returns the tableLag of this node.
func (p *progress) ownTable() tableLag {
	// Use the higher of the Raft library's applied index and the table's, because either one may be behind. The table
	// never sees the library's internal entries, and the library updates its reported index only between disk syncs.
	log, _ := p.raft.LogState()
	table := tableLag{Applied: max(log.Applied, p.visible())}

	p.mu.Lock()
	defer p.mu.Unlock()
	for _, s := range slices.Backward(p.samples) {
		if s.known <= table.Applied {
			break
		}
		table.Age = time.Since(s.at)
	}
	return table
}

// report is a member's log position as reported, before it is compared with the group's commit index.
type report struct {
	lag
	snapshot *raft.IncomingSnapshot
	at       time.Time
}

// lastReport returns a member's log position. For this node, it reads the position from the local log. For another
// member, it uses that member's last status message.
func (p *progress) lastReport(id raft.ID) (r report, known bool) {
	if log, open := p.raft.LogState(); open && id == p.id {
		own := lag{index: log.Last.Index, term: log.Last.Term, sync: log.Latency, table: p.ownTable()}
		return report{lag: own, snapshot: p.raft.IncomingSnapshot(), at: time.Now()}, true
	}

	peer, ok := p.peers.inGroup(id)
	if !ok || peer.Log == nil {
		return report{}, false
	}
	theirs := lag{index: peer.Log.Index, term: peer.Log.LastEntry.Term, sync: peer.Sync, table: unknownTable}
	if peer.Table != nil {
		theirs.table = *peer.Table
	}
	return report{lag: theirs, snapshot: peer.Snapshot, at: peer.at}, true
}

// of returns the lag of a member.
func (p *progress) of(id raft.ID) lag {
	r, known := p.lastReport(id)
	if !known {
		return lag{}
	}
	r.synced = r.index

	// If this node leads, the member's acknowledgements are more recent than its status message.
	if acknowledged := p.raft.Acknowledged(id); acknowledged > 0 && p.raft.Leads() {
		if term := p.raft.Leader().Term; r.term < term {
			r.index = acknowledged
			r.term = term
		}
		r.index = max(r.index, acknowledged)
		r.at = time.Now()
	}

	p.mu.Lock()
	defer p.mu.Unlock()
	for _, s := range slices.Backward(p.samples) {
		if !r.lacks(s) {
			break
		}
		r.Entries = max(r.Entries, 1, s.committed-min(s.committed, r.index))
		r.age = max(0, r.at.Sub(s.at))
	}
	if r.snapshot != nil && r.Entries > 0 {
		r.SnapshotBytes = r.snapshot.Size
		r.ReceivedBytes = r.snapshot.Received
	}

	if r.table.Age > 0 {
		r.Entries += r.index - min(r.index, r.table.Applied)
	}
	return r.lag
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

// sample records the group's commit index. An entry counts as committed here once a majority of the voters has stored
// it.
func (p *progress) sample() {
	var stored []lag
	for _, m := range cmp.Or(p.peers.members(), &command.Membership{}).Members {
		if m.Role == command.Voter {
			stored = append(stored, p.of(m.ID))
		}
	}

	log, _ := p.raft.LogState()
	leader := p.of(p.raft.Leader().ID)
	s := progressSample{at: time.Now(), committed: log.Committed, known: log.Committed, written: leader.index}
	if len(stored) > 0 {
		slices.SortFunc(stored, func(a, b lag) int {
			return cmp.Or(cmp.Compare(a.term, b.term), cmp.Compare(a.index, b.index))
		})
		majority := stored[(len(stored)-1)/2] // the second shortest log of three or four, and the third of five
		s.committed = max(s.committed, majority.index)
		s.term = majority.term
	}

	p.mu.Lock()
	defer p.mu.Unlock()
	p.samples = append(p.samples[max(0, len(p.samples)-progressSamples):], s)
}

// congested reports whether the current leader has a backlog of uncommitted entries that slow disks cannot explain.
func (p *progress) congested() bool {
	limit := congestedAfter
	for id := range p.raft.Voters() {
		limit = max(limit, congestedAfter+slowFactor*p.of(id).sync)
	}

	then := p.ago(limit)
	now := p.ago(0)
	crawls := then.committed < now.committed && now.committed < then.written // package raft handles a standstill
	manyWait := now.written >= now.committed+congestedEntries
	return crawls && manyWait && then.at.After(p.raft.Leader().Since)
}

// commitsStalled reports whether the group is committing nothing, even though this node knows a leader and can reach
// it.
//
// A stall has two possible symptoms. Usually the leader has entries that stay uncommitted. But if the leader does not
// even receive or store proposals, the only symptom is that this node is stale (see Contact) although it is not behind
// the other members.
func (n *Node) commitsStalled() bool {
	if !n.reachesLeader() {
		return false
	}

	then := n.progress.ago(stalledAfter)
	now := n.progress.ago(0)
	waiting := then.committed >= now.committed && min(then.written, now.written) > now.committed
	// A node that has just joined or reconnected is stale until its next contact check, even if commits are not stalled.
	// So staleness counts only if the last contact check has failed.
	return waiting || (n.healthy() && n.unanswered.Load() && n.Contact().Stale)
}

// reachesLeader reports whether this node knows a leader, and has a connection to it.
func (n *Node) reachesLeader() bool {
	id, _ := n.knownLeader()
	members := n.peers.members()
	return members != nil && members.ByID(id) != nil && n.peers.reaches(*members.ByID(id))
}

// healthy reports whether this node serves the table, has no fault, and lacks no committed entry.
func (n *Node) healthy() bool {
	return n.ready.serving() && n.ready.fault() == nil && n.progress.of(n.id).Entries == 0
}
