package raft

import (
	"slices"
	"sync/atomic"
	"time"

	pb "github.com/lni/dragonboat/v4/raftpb"
)

// rounds makes a leader replicate one batch of entries at a time, if its followers are near.
//
// The library handles no messages while it syncs the log. Left alone, a busy leader begins its next sync just before
// the acknowledgment of the previous entries arrives, and the followers do the same just before they learn of the
// commit. A write then waits for up to five syncs of other writes. So after its sync, the leader keeps the library
// waiting until a majority has acknowledged the batch. The next step commits the batch, and sends all proposals
// that have arrived in the meantime together with the commit index.
//
// The wait only makes a sync appear longer to the library, so it cannot affect safety.
type rounds struct {
	// near is set while a round trip to a majority is shorter than half a sync. Otherwise it is faster to have
	// several batches in transit.
	near    atomic.Bool
	awaited atomic.Uint64 // index whose acknowledgment by a majority ends the wait; 0 if there is no wait
	end     chan struct{} // signals that the library has work which must not wait
	limit   *time.Timer   // used only in awaitRound
}

// largeRound is the size of entries, in bytes, above which the leader does not wait. Large entries take time to
// transmit, and the link should not be idle while a follower syncs them.
const largeRound = 64 << 10

// awaitRound is called at the end of each step of the library. It waits for at most two syncs or one tick, whichever is
// shorter, because the acknowledgment may not come soon. For example, the near follower may have failed, or may be so
// far behind that it needs more steps of the library to receive the batch.
func (r *Replica) awaitRound(u *pb.Update) {
	o := &r.rounds
	if o.near.Load() && beginsRound(u) {
		// An acknowledgment of earlier entries must not end the wait, or two batches would stay in transit for good.
		last := &u.EntriesToSave[len(u.EntriesToSave)-1]
		o.awaited.Store(last.Index)
		if !r.followers.majorityHas(last.Index, last.Term) {
			o.limit.Reset(min(r.cfg.RTT, 2*r.log.Load().latency.mean()))
			select {
			case <-o.end:
			case <-o.limit.C:
			}
		}
		o.awaited.Store(0)
	}

	select {
	case <-o.end: // the next step does all work that has been signaled so far
	default:
	}
}

// beginsRound reports whether u is a step in which a leader has saved a few new entries, and has nothing urgent left to
// do. The library has already sent the Replicate messages, but sends all others after the step.
//
// A single entry indicates that there are few clients, whose writes are faster if they overlap.
func beginsRound(u *pb.Update) bool {
	if len(u.EntriesToSave) < 2 || len(u.Messages) == 0 || !u.FastApply || u.MoreCommittedEntries {
		return false
	}
	urgent := func(m pb.Message) bool {
		return m.Type != pb.Replicate && (m.Type != pb.Heartbeat || m.Hint != 0) // a Hint belongs to a linearizable read
	}
	return pb.GetEntrySliceSize(u.EntriesToSave) <= largeRound && !slices.ContainsFunc(u.Messages, urgent)
}

// endRound ends the wait of awaitRound, unless all messages can wait. The library must have received them.
func (r *Replica) endRound(messages []pb.Message) {
	for i := range messages {
		switch m := &messages[i]; {
		case m.Type == pb.Propose, m.Type == pb.HeartbeatResp && m.Hint == 0:
		case m.Type == pb.ReplicateResp && !m.Reject:
			if index := r.rounds.awaited.Load(); index != 0 && r.followers.majorityHas(index, m.Term) {
				signal(r.rounds.end)
			}
		default:
			signal(r.rounds.end)
		}
	}
}

// isNear reports whether a round trip to another member is shorter than half a sync of this member's log.
func (r *Replica) isNear(id ID) bool {
	roundTrip := r.distance(id)
	return roundTrip > 0 && roundTrip <= r.log.Load().latency.mean()/2
}

// majorityIsNear reports whether this member and the voters that are near form a majority.
func (r *Replica) majorityIsNear(voters map[ID]bool) bool {
	count := 0
	for id := range voters {
		if id == r.cfg.ID || r.isNear(id) {
			count++
		}
	}
	return count > len(voters)/2
}

// majorityHas reports whether the leader and the voters that have acknowledged an index form a majority.
func (s *followers) majorityHas(index, term uint64) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	count := 1
	for id := range s.voters {
		if f := s.find(id, term); f != nil && f.acked >= index {
			count++
		}
	}
	return count > len(s.voters)/2
}
