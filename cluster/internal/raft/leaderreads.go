package raft

import (
	"sync"
	"time"

	pb "github.com/lni/dragonboat/v4/raftpb"
)

// leaderReads lets the leader answer a ReadIndex request from another member with one message. The library would need
// six messages.
//
// Before the library answers, it asks the other members to confirm that this member is still the leader. With up to
// three voters, that is not necessary. The answer contains the leader's term, and the requesting member drops the
// answer if it has voted in a later term. So if the answer is accepted, neither of the two members had voted for a
// later leader when the request was sent. Since the two members form a majority, no later leader can have existed and
// acknowledged a write by then.
//
// The answer must be an index that covers every acknowledged write. A write is acknowledged after some member has
// applied it, and a follower applies an entry only after the leader has sent a commit index that covers the entry. So
// the answer is the higher of two indexes: the highest commit index that the leader has sent, and the index up to which
// the leader has applied the log to its own table. If the leader cannot be sure that this index covers every
// acknowledged write, it leaves the request to the library.
//
// A member does not start an election while it keeps receiving answers from the leader. So the leader answers only
// while it is also sending heartbeats. The heartbeats stop when the leader's disk hangs, and the group must then be
// able to elect another leader.
type leaderReads struct {
	mu   sync.Mutex
	term uint64 // last term in which this member was the leader
	// first is the index of the first entry that was sent in that term and also belongs to it, or 0 if there is no such
	// entry yet. Once that entry is committed, all entries from earlier leaders are committed too.
	first        uint64
	commit       uint64      // highest commit index that was sent in that term
	configChange uint64      // index of the last change of voters that was sent in that term
	voters       map[ID]bool // voters after that change, nil if not known
	heartbeatAt  time.Time   // time of the last heartbeat
}

// sent updates the state from an outgoing message. It is called before the message is sent to another member.
func (l *leaderReads) sent(m *pb.Message) {
	if m.Type != pb.Replicate && m.Type != pb.Heartbeat {
		return
	}

	l.mu.Lock()
	defer l.mu.Unlock()
	switch {
	case m.Term < l.term:
		return // the message is from an earlier term
	case m.Term > l.term:
		l.term = m.Term
		l.first = 0
		l.commit = 0
		l.configChange = 0
		l.voters = nil
	}

	if m.Type == pb.Heartbeat {
		l.heartbeatAt = time.Now()
	}
	l.commit = max(l.commit, m.Commit)

	for i := range m.Entries {
		e := &m.Entries[i]
		if l.first == 0 && e.Term == m.Term {
			l.first = e.Index
		}
		if e.Type == pb.ConfigChangeEntry && e.Index > l.configChange {
			l.configChange = e.Index
			l.voters = nil
		}
	}
}

// commitIn returns the highest commit index that this member has sent in term. It returns 0 unless term is the most
// recent term in which this member was the leader.
func (l *leaderReads) commitIn(term uint64) uint64 {
	l.mu.Lock()
	defer l.mu.Unlock()
	if term != l.term {
		return 0
	}
	return l.commit
}

// majority reports whether the members self and other together form a majority of the voters in term. applied is the
// index up to which this member has applied the log. lookUp returns the voters as of that index or a later one.
func (l *leaderReads) majority(term uint64, self, other ID, applied uint64, lookUp func() map[ID]bool) bool {
	l.mu.Lock()
	voters := l.voters
	since := max(l.first, l.configChange)
	l.mu.Unlock()

	if voters == nil {
		if applied < since {
			return false
		}
		voters = lookUp()
	}
	if !voters[self] || !voters[other] {
		return false
	}

	l.mu.Lock()
	defer l.mu.Unlock()
	if l.term != term || l.first == 0 || max(l.first, l.configChange) != since {
		return false // the voters may have changed in the meantime
	}
	l.voters = voters
	return len(voters) <= 3
}

// index returns the index with which to answer a ReadIndex request. It returns 0 if that index is not known, or if the
// last heartbeat was sent before the time alive. seen is the log index up to which changes to the table are visible to
// readers on this member.
func (l *leaderReads) index(term, seen uint64, alive time.Time) uint64 {
	l.mu.Lock()
	defer l.mu.Unlock()
	index := max(l.commit, seen)
	knowsCommit := term == l.term && l.first != 0 && index >= l.first // see the field first
	if !knowsCommit || l.voters == nil || l.heartbeatAt.Before(alive) {
		return 0
	}
	return max(index, l.configChange) // this member has applied the change, since it knows the voters
}

// heartbeatsMissed is the number of heartbeat intervals that may pass without a heartbeat from this leader before
// answerRead stops answering.
const heartbeatsMissed = 3

// answerRead tries to answer a ReadIndex request without the library, and reports whether it succeeded.
func (r *Replica) answerRead(m *pb.Message) bool {
	log := r.log.Load()
	self := r.cfg.ID
	from := ID(m.From)
	term := max(log.term.Load(), r.guard.Load().Position.Term) // this member has not voted in a later term
	if !r.reads.majority(term, self, from, log.applied.Load(), r.Voters) {
		return false
	}

	alive := time.Now().Add(-heartbeatsMissed * time.Duration(r.cfg.HeartbeatRTT) * r.cfg.RTT)
	index := r.reads.index(term, r.cfg.Visible(), alive)
	if index == 0 {
		return false
	}

	go r.enqueue(pb.Message{ // the goroutine that has received the request must continue to read
		Type:     pb.ReadIndexResp,
		From:     uint64(self),
		To:       m.From,
		Term:     term,
		LogIndex: index,
		Hint:     m.Hint,
		HintHigh: m.HintHigh,
	})
	return true
}
