package raft

import (
	"sync"
	"time"

	pb "github.com/lni/dragonboat/v4/raftpb"
)

// The library's heartbeats and their responses wait behind large entries on the link, and for each write to the log at
// both ends. To keep such delays from causing elections, the leader sends keepalives on the express link to each voter
// that is slow to respond. Both ends send them without the library, which they only inform: the follower does not
// campaign, and the leader keeps its quorum.
//
// A member that has failed must still be replaced. So it neither sends nor answers keepalives if its library has made
// no progress for DiskTimeout. A leader stops sooner if its disk is much slower than the disks of a majority.
//
// A keepalive is a heartbeat with keepaliveMark, and without a commit index or a read request. A member that does not
// know keepalives treats it as an ordinary heartbeat.

// keepaliveMark is the HintHigh of a keepalive and of its response. Other heartbeats have both hints or neither.
const keepaliveMark = 1

func isKeepalive(m *pb.Message) bool {
	return (m.Type == pb.Heartbeat || m.Type == pb.HeartbeatResp) && m.Hint == 0 && m.HintHigh == keepaliveMark
}

// keepAlive sends keepalives whenever this member leads, until the node closes.
func (r *Replica) keepAlive() {
	for {
		leader := r.Leader()
		var tick <-chan time.Time
		if leader.ID == r.cfg.ID {
			r.sendKeepalives(leader.Term)
			tick = time.After(r.cfg.RTT)
		}
		select {
		case <-tick:
		case <-leader.Changed():
		case <-r.cfg.Closing:
			return
		}
	}
}

// stalled returns the time since the library has begun its last step, and whether this member counts as failed. The
// library begins a step at least once per tick.
func (r *Replica) stalled() (d time.Duration, failed bool) {
	d = time.Since(time.Unix(0, r.log.Load().stepped.Load()))
	return d, d > r.cfg.DiskTimeout || r.Broken() != nil
}

// slowerThanOthers is the factor by which a leader's write must take longer than the writes of a majority before the
// leader stops its keepalives.
const slowerThanOthers = 4

// sendKeepalives sends a keepalive to each voter whose heartbeats may be delayed.
func (r *Replica) sendKeepalives(term uint64) {
	stalled, failed := r.stalled()
	if failed {
		return
	}
	late := time.Duration(r.cfg.HeartbeatRTT+1) * r.cfg.RTT
	voters, faster := r.Voters(), 0
	var delayed []ID
	for id := range voters {
		if id == r.cfg.ID {
			continue
		}
		f := r.followers.get(id, term)
		if f.upToDate() && stalled > late && stalled > slowerThanOthers*f.took {
			faster++
		}
		if !f.upToDate() || stalled > late || time.Since(f.heardAt) > late {
			delayed = append(delayed, id)
		}
	}
	if faster > len(voters)/2 {
		return
	}
	for _, id := range delayed {
		r.sendUrgent(pb.Message{Type: pb.Heartbeat, From: uint64(r.cfg.ID), To: uint64(id), Term: term, HintHigh: keepaliveMark})
	}
}

// receiveKeepalive handles a keepalive or its response, before the library receives the message.
func (r *Replica) receiveKeepalive(m *pb.Message) {
	if m.Type == pb.HeartbeatResp {
		// After a HeartbeatResp, the library may send entries again that are still on their way. This message only marks
		// the follower as active.
		*m = pb.Message{Type: pb.ReplicateResp, ShardID: m.ShardID, From: m.From, To: m.To, Term: m.Term}
		return
	}
	if _, failed := r.stalled(); !failed && m.Term >= r.log.Load().term.Load() {
		r.sendUrgent(pb.Message{Type: pb.HeartbeatResp, From: m.To, To: m.From, Term: m.Term, HintHigh: keepaliveMark})
	}
}

// followers tracks how quickly the other members respond to this one, in the last term in which it was the leader.
type followers struct {
	mu   sync.Mutex
	term uint64
	all  map[ID]follower
}

// follower describes the messages that the libraries of the leader and of another member have exchanged.
type follower struct {
	sent, acked uint64        // highest index that was sent, and that was acknowledged
	sentAt      time.Time     // when entries were last sent
	took        time.Duration // from sentAt until the last acknowledgment of new entries
	heardAt     time.Time     // when the last response arrived
}

// upToDate reports whether the member has acknowledged all entries that were sent to it.
func (f follower) upToDate() bool { return f.sent > 0 && f.acked >= f.sent }

func (s *followers) get(id ID, term uint64) follower {
	s.mu.Lock()
	defer s.mu.Unlock()
	if term != s.term {
		return follower{}
	}
	return s.all[id]
}

// sent records a message of the library before it is sent.
func (s *followers) sent(m *pb.Message) {
	if m.Type != pb.Replicate || len(m.Entries) == 0 {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if m.Term > s.term {
		s.term, s.all = m.Term, make(map[ID]follower)
	}
	if m.Term == s.term {
		f := s.all[ID(m.To)]
		f.sent, f.sentAt = max(f.sent, m.Entries[len(m.Entries)-1].Index), time.Now()
		s.all[ID(m.To)] = f
	}
}

// received records a response to a heartbeat or to entries.
func (s *followers) received(m *pb.Message) {
	s.mu.Lock()
	defer s.mu.Unlock()
	f, known := s.all[ID(m.From)]
	if !known || m.Term != s.term {
		return
	}
	f.heardAt = time.Now()
	if m.Type == pb.ReplicateResp && !m.Reject && m.LogIndex > f.acked {
		f.acked, f.took = m.LogIndex, f.heardAt.Sub(f.sentAt)
	}
	s.all[ID(m.From)] = f
}
