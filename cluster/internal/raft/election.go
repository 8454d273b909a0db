package raft

import (
	"sync"
	"time"

	pb "github.com/lni/dragonboat/v4/raftpb"
)

// elections adapts the library's elections to slow disks and high-latency links. It only delays, repeats and drops
// messages, which a network may do as well, so it cannot affect the safety of elections.
//
// A voter syncs its vote to disk before it responds, but a candidate waits for only one or two election timeouts, which
// may be too short for a slow disk. So after each failed campaign, the candidate doubles the time for which it waits
// for connected voters. While it waits, it repeats its vote request. It also sends the request to itself, because
// granting a vote restarts a member's election timer.
//
// A slow disk on the candidate causes a different problem. Suppose that votes arrive while the candidate is syncing its
// own vote. After the sync, the library would count those votes and become the leader. It would then process all ticks
// that accumulated during the sync, and step down because no follower has responded in that time. So incoming votes are
// held back until the sync has finished.
//
// If two members request pre-votes at the same time, each would grant the other's request, and they would split the
// vote. So the member with the lower ID ignores the other member's request, unless the other member's log is ahead of
// its own.
type elections struct {
	begun   chan struct{} // signals a new campaign of this member
	written chan struct{} // signals that its vote is on disk

	mu        sync.Mutex
	request   pb.Message   // request of the last campaign
	responded map[ID]bool  // the voters that have responded to it; nil after the campaign has ended
	writing   bool         // its own vote is not on disk yet
	delayed   []pb.Message // the votes that have arrived meanwhile
	failures  int          // number of campaigns in a row that have failed before it
	preVoteAt time.Time    // when this member last requested pre-votes
	voteTerm  uint64       // last term in which it requested votes, or received a request that it can grant
}

// sentInElection records an outgoing vote or pre-vote request of the library. It is called before the message is sent.
func (r *Replica) sentInElection(m *pb.Message) {
	if m.Type != pb.RequestVote && m.Type != pb.RequestPreVote {
		return
	}

	e := &r.elections
	e.mu.Lock()
	defer e.mu.Unlock()
	if m.Type == pb.RequestPreVote {
		e.preVoteAt = time.Now()
		e.responded = nil
		return
	}
	if m.Term <= e.request.Term {
		return // the same campaign: there is one request for each voter
	}

	e.failures++
	if someoneWon := r.events.lastElected() >= e.request.Term; someoneWon {
		e.failures = 0
	}
	// In a leadership transfer, the successor campaigns as soon as it receives TimeoutNow, without requesting pre-votes.
	// Such a campaign is extended for slow voters even on the first attempt, because if it failed, any voter could win the
	// next election.
	if invited := time.Since(e.preVoteAt) > r.progressLimit(); invited {
		e.failures = max(e.failures, 1)
	}

	e.request = *m
	e.responded = make(map[ID]bool)
	e.voteTerm = max(e.voteTerm, m.Term)
	signal(e.begun)
}

func signal(c chan struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

// setWriting records whether this member is writing its own vote to disk. It is called with true before that write, and
// with false after every synced log write.
func (e *elections) setWriting(writing bool) {
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.writing && !writing {
		signal(e.written)
	}
	e.writing = writing
}

// takeDelayed returns the votes that were held back, and clears the list.
func (e *elections) takeDelayed() []pb.Message {
	e.mu.Lock()
	defer e.mu.Unlock()
	votes := e.delayed
	e.delayed = nil
	return votes
}

// receivedInElection records an incoming vote request, pre-vote request or vote. It reports whether the message should
// be passed to the library.
func (r *Replica) receivedInElection(m *pb.Message) bool {
	from := ID(m.From)
	own := *r.log.Load().last.Load()
	theirs := LastEntry{Term: m.LogTerm, Index: m.LogIndex}
	crossingTime := 2*r.distance(from) + r.cfg.RTT

	e := &r.elections
	e.mu.Lock()
	defer e.mu.Unlock()
	switch {
	case m.Type == pb.RequestPreVote:
		crossed := time.Since(e.preVoteAt) <= crossingTime
		senderGoesFirst := from < r.cfg.ID || !own.Covers(theirs)
		return !crossed || senderGoesFirst

	case m.Type == pb.RequestVote && theirs.Covers(own):
		e.voteTerm = max(e.voteTerm, m.Term)

	case m.Type == pb.RequestVoteResp && m.Term == e.request.Term && e.responded != nil:
		// A voter sends its vote again each time that repeatRequest repeats the request. Keep only the first copy.
		if e.writing && !e.responded[from] {
			e.delayed = append(e.delayed, *m)
		}
		e.responded[from] = true
		return !e.writing
	}
	return true
}

// lastVote returns the last term in which this member has voted, for itself or for another member.
func (e *elections) lastVote() uint64 {
	e.mu.Lock()
	defer e.mu.Unlock()
	return e.voteTerm
}

// extendCampaigns prolongs each campaign of this member by repeating its vote request. It runs until the node closes.
func (r *Replica) extendCampaigns() {
	var repeat <-chan time.Time
	var until time.Time
	for {
		select {
		case <-r.elections.begun:
			until = time.Now().Add(r.extension())

		case <-r.elections.written:
			for _, vote := range r.elections.takeDelayed() {
				r.Inject(vote)
			}
			continue

		case <-repeat:
			if !r.repeatRequest(until) {
				repeat = nil
				continue
			}

		case <-r.cfg.Closing:
			return
		}

		repeat = time.After(r.electionTimeout() / 2)
	}
}

// extension returns how much longer than usual the current campaign may last. The upper limit leaves time for two disk
// syncs, because a voter may have to finish another sync before it can sync its vote.
func (r *Replica) extension() time.Duration {
	e := &r.elections
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.failures == 0 {
		return 0
	}
	const maxDoublings = 16 // prevents an overflow
	return min(r.electionTimeout()<<min(e.failures, maxDoublings), 2*r.cfg.DiskTimeout)
}

// repeatRequest resends the vote request of the current campaign if necessary, and reports whether it did. The request
// is resent in two cases: when this member is still syncing its own vote, or when a connected voter has not responded
// and the deadline until has not passed.
func (r *Replica) repeatRequest(until time.Time) bool {
	voters := r.Voters()

	e := &r.elections
	e.mu.Lock()
	request := e.request
	waits := e.writing
	extended := e.responded != nil && time.Now().Before(until)
	for id := range voters {
		if extended && !waits {
			waits = !e.responded[id] && r.reaches(id) // false for this member, which has no connection to itself
		}
	}
	e.mu.Unlock()

	if _, failed := r.stalled(); failed || !waits {
		return false
	}
	if over := r.events.lastElected() >= request.Term || r.Leader().Term > request.Term; over {
		return false
	}

	for id := range voters {
		request.To = uint64(id)
		if id == r.cfg.ID {
			r.Inject(request)
		} else {
			r.sendUrgent(request)
		}
	}
	return true
}
