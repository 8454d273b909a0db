package raft

import (
	"time"

	pb "github.com/lni/dragonboat/v4/raftpb"
)

// A member that is far behind gets old entries in small portions: see logStore.IterateEntries. In an idle group, the
// library would send only one portion per heartbeat response. The code in this file makes the library send portions
// more often.

// portionPause is the minimum time between two portion requests that sentPortion makes for the same member. Because of
// this pause, each step of the library reads only one additional portion, no matter how many portions the previous step
// has sent. That keeps the delay for commits small.
const portionPause = time.Millisecond

// acknowledgedPortion requests the next portion for a member that is far behind, if m acknowledges all entries of the
// member's current run.
func (r *Replica) acknowledgedPortion(m *pb.Message) {
	if m.Type != pb.ReplicateResp || m.Reject || !r.farBehind(m.LogIndex) {
		return
	}
	if f := r.followers.get(ID(m.From), m.Term); f.sent > 0 && m.LogIndex >= f.run.end {
		r.requestPortion(ID(m.From), m.Term)
	}
}

// sentPortion requests the portion that follows the entries of m, without waiting for an acknowledgment. It does not do
// so if the member has already been sent oldPortion bytes since its last heartbeat response. For example, 6,000 small
// writes make up twelve portions, but all of them are sent within one round trip.
func (r *Replica) sentPortion(m *pb.Message) {
	if len(m.Entries) == 0 || !r.farBehind(m.LogIndex+uint64(len(m.Entries))) {
		return
	}

	to := ID(m.To)
	term := m.Term
	if r.followers.planPortion(to, term) {
		time.AfterFunc(portionPause, func() { r.requestPortion(to, term) })
	}
}

// planPortion reports whether another portion may be requested for a member after portionPause. If so, it records when
// that request is due.
func (s *followers) planPortion(id ID, term uint64) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	f := s.find(id, term)
	if f == nil || f.allowance == 0 || time.Now().Before(f.nextPortion) {
		return false
	}
	f.nextPortion = time.Now().Add(portionPause)
	return true
}

// farBehind reports whether the log has at least oldRecords entries after an index.
func (r *Replica) farBehind(index uint64) bool {
	log := r.log.Load()
	return log != nil && index+oldRecords <= log.last.Load().Index
}

// requestPortion makes the library send more entries to a member, by injecting a heartbeat response from that member.
// The response has neither Hint nor HintHigh, so it cannot confirm a pending linearizable read.
func (r *Replica) requestPortion(to ID, term uint64) {
	r.Inject(pb.Message{Type: pb.HeartbeatResp, From: uint64(to), To: uint64(r.cfg.ID), Term: term})
}
