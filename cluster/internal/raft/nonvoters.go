package raft

import (
	"time"

	pb "github.com/lni/dragonboat/v4/raftpb"
)

// sendMissingHeartbeats sends heartbeats to non-voting members when the library fails to send them.
//
// The library sends no heartbeats to non-voting members while a linearizable read is pending, and that can last a long
// time. Under a steady read load, some read is always pending. A read also stays pending for the rest of the term if
// the only other voter is removed while the read is in progress. Non-voting members need heartbeats, because the
// library resends lost entries, such as the first entries for a new member, only after a heartbeat response.
func (r *Replica) sendMissingHeartbeats(term uint64, voters map[ID]bool) {
	if _, failed := r.stalled(); failed || r.cfg.NonVoters == nil {
		return
	}

	late := time.Duration(r.cfg.HeartbeatRTT+1) * r.cfg.RTT
	for _, id := range r.cfg.NonVoters() {
		f := r.followers.get(id, term)
		if voters[id] {
			continue
		}

		// On a slow link, heartbeats are queued behind the entries. Without a keepalive, the member would report that it has
		// no leader.
		if !f.upToDate() && time.Since(f.heardAt) > r.electionTimeout() {
			r.sendKeepalive(pb.Heartbeat, id, term)
		}
		if time.Since(f.heartbeatAt) < late {
			continue
		}

		// Limit the commit index to the entries that the member has acknowledged, as the library does in its heartbeats.
		commit := min(f.acked, r.reads.commitIn(term))
		m := pb.Message{Type: pb.Heartbeat, From: uint64(r.cfg.ID), To: uint64(id), Term: term, Commit: commit}
		if r.followers.needsHeartbeat(&m, r.electionTimeout()/2) {
			r.enqueue(m)
		}
	}
}

// LeaderSilence returns the time since the last heartbeat or entries from a leader. A voter forgets a silent leader at
// its election timeout, but a member without a vote never does.
func (r *Replica) LeaderSilence() time.Duration { return r.leaderHeardAt.age() }
