package cluster

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	"github.com/raftproxy/raftproxy/cluster/internal/command"
	"github.com/raftproxy/raftproxy/cluster/raft"
)

// placement determines which voter should lead. Each write waits for a round trip from the leader to a majority, so the
// best leader is a healthy voter that is close to a majority.
//
// Each member assesses itself, and publishes the result in its status messages. The result changes rarely, so all
// members usually agree on the order of the candidates.
type placement struct {
	id        raft.ID
	raft      *raft.Replica
	peers     *peers
	ready     *readiness
	probation time.Duration // probationTime, except in tests

	mu           sync.Mutex
	own          standing
	measured     bool                  // own.Distance has been set
	movedSince   time.Time             // since when the measured distance differs from own.Distance; zero if it does not
	probationEnd time.Time             // moves on while the member is unhealthy
	leavingUntil time.Time             // until when the member expects to stop
	failedAt     map[raft.ID]time.Time // failures of other members that their own processes cannot remember
}

// standing describes a member as a candidate for the leadership.
type standing struct {
	// Distance is the round-trip time within which the member reaches a majority, or 0 if that is negligible.
	Distance time.Duration `json:"distance,omitempty"`
	// Unfit is true if the member is unhealthy, on probation, or about to stop.
	Unfit bool `json:"unfit,omitempty"`
	// Probation is true if the member has lost the leadership through a fault, and has not been healthy for
	// probationTime since.
	Probation bool `json:"probation,omitempty"`
	// Chosen is the last term whose leader was chosen by an operator.
	Chosen uint64 `json:"chosen,omitempty"`
}

const (
	negligibleDistance = 4 * time.Millisecond
	// distanceDelay is the time for which a new distance must last before it is published. So the distances do not
	// change between the end of a leader and the election.
	distanceDelay = 3 * time.Second
	// settleTime is the time for which a voter must be the better leader before it gets the leadership.
	settleTime    = 10 * time.Second
	probationTime = 10 * time.Minute
)

// muchCloser reports whether the distance a is so much shorter than b that a transfer of the leadership is worthwhile.
func muchCloser(a, b time.Duration) bool { return a+a/2+negligibleDistance < b }

// standing returns the standing of this member.
func (p *placement) standing() standing {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.own
}

// standingOf returns the standing of a member. It returns false if the member has published none.
func (p *placement) standingOf(id raft.ID) (standing, bool) {
	if id == p.id {
		return p.standing(), true
	}
	if peer, ok := p.peers.inGroup(id); ok && peer.Standing != nil {
		return *peer.Standing, true
	}
	return standing{}, false
}

// assess updates the standing of this member. It is called periodically.
func (p *placement) assess() {
	voters := p.raft.Voters()
	distance, connected := p.measureDistance(voters)
	log, _ := p.raft.LogState()
	healthy := p.ready.serving() && p.ready.fault() == nil && log.Latency < slowSync
	distant := false
	for id := range voters {
		other, known := p.standingOf(id)
		distant = distant || known && p.peers.runs(id) && muchCloser(other.Distance, distance)
	}

	p.mu.Lock()
	defer p.mu.Unlock()
	now := time.Now()
	if connected {
		p.updateDistance(distance)
	}
	p.own.Probation = now.Before(p.probationEnd)
	if p.own.Probation && (!healthy || !connected || distant) {
		p.probationEnd = now.Add(p.probation)
	}
	p.own.Unfit = !healthy || p.own.Probation || now.Before(p.leavingUntil)
}

// measureDistance returns the round-trip time within which this member reaches a majority of the voters. It returns
// false if it reaches none, or does not know the voters yet.
func (p *placement) measureDistance(voters map[raft.ID]bool) (time.Duration, bool) {
	distances := []time.Duration{0} // to itself
	for id := range voters {
		if distance, up := p.peers.net.Distance(uint64(id)); up {
			distances = append(distances, distance)
		}
	}
	slices.Sort(distances)
	if len(voters) == 0 || len(distances) <= len(voters)/2 {
		return 0, false
	}
	if distance := distances[len(voters)/2]; distance >= negligibleDistance {
		return distance, true
	}
	return 0, true
}

// updateDistance publishes a measured distance if it is the first, or has differed by a quarter for a while. The caller
// must hold mu.
func (p *placement) updateDistance(measured time.Duration) {
	switch {
	case !p.measured:
		p.own.Distance, p.measured = measured, true
	case (measured - p.own.Distance).Abs() <= p.own.Distance/4:
		p.movedSince = time.Time{}
	case p.movedSince.IsZero():
		p.movedSince = time.Now()
	case time.Since(p.movedSince) >= distanceDelay:
		p.own.Distance, p.movedSince = measured, time.Time{}
	}
}

// beginProbation keeps the leadership away from this member until it has been healthy for probationTime.
func (p *placement) beginProbation() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.probationEnd = time.Now().Add(p.probation)
	p.own.Probation, p.own.Unfit = true, true
}

// beginLeaving keeps the leadership away from this member, which is about to stop.
func (p *placement) beginLeaving() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.leavingUntil, p.own.Unfit = time.Now().Add(p.probation), true
}

// noteFailure keeps the leadership away from another member for probationTime.
func (p *placement) noteFailure(id raft.ID) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for other, at := range p.failedAt {
		if time.Since(at) > p.probation {
			delete(p.failedAt, other)
		}
	}
	p.failedAt[id] = time.Now()
}

func (p *placement) failedRecently(id raft.ID) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return time.Since(p.failedAt[id]) < p.probation
}

// choose records that an operator has chosen the leader of a term.
func (p *placement) choose(term uint64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.own.Chosen = term
}

// receive handles a status message of another member. before is its previous status message.
func (p *placement) receive(before, now peer) {
	if before.Standing != nil && before.Standing.Probation && before.Process != now.Process {
		p.noteFailure(now.id) // a restart does not end the probation
	}
	if now.Standing != nil && now.Standing.Chosen == p.raft.Leader().Term {
		p.choose(now.Standing.Chosen)
	}
}

// sort sorts voters by their preference as leaders. Earlier versions of the program campaign in the order of the IDs,
// so sort keeps the order if a running voter has no standing.
func (p *placement) sort(voters []raft.ID) {
	standings := make(map[raft.ID]standing)
	for _, id := range voters {
		s, known := p.standingOf(id)
		if !known && p.peers.runs(id) {
			return
		}
		s.Unfit = s.Unfit || !known
		standings[id] = s
	}
	slices.SortStableFunc(voters, func(a, b raft.ID) int {
		x, y := standings[a], standings[b]
		return cmp.Or(falseFirst(x.Unfit, y.Unfit), cmp.Compare(x.Distance, y.Distance))
	})
}

func falseFirst(a, b bool) int {
	switch {
	case a == b:
		return 0
	case b:
		return -1
	}
	return 1
}

// successors returns the reachable voters other than the leader, the best first.
func (p *placement) successors(leader raft.ID, voters map[raft.ID]bool) (all []raft.ID) {
	for _, m := range p.peers.members().Members {
		if m.ID != leader && voters[m.ID] && p.peers.reaches(m) {
			all = append(all, m.ID)
		}
	}
	p.sort(all)
	slices.SortStableFunc(all, func(a, b raft.ID) int { return falseFirst(p.failedRecently(a), p.failedRecently(b)) })
	return all
}

// closerVoter returns a voter that should lead instead of this member, or 0. The voter must have acknowledged the log
// up to index.
func (p *placement) closerVoter(index uint64) raft.ID {
	own, leader := p.standing(), p.raft.Leader()
	if leader.ID != p.id || own.Distance == 0 || own.Chosen == leader.Term {
		return 0
	}
	earlier := func(m command.Member) bool { // its "members lead" would not hold
		_, known := p.standingOf(m.ID)
		return !known && p.peers.runs(m.ID)
	}
	if slices.ContainsFunc(p.peers.members().Members, earlier) {
		return 0
	}
	for _, id := range p.successors(p.id, p.raft.Voters()) {
		s, known := p.standingOf(id)
		upSince, _ := p.peers.net.UpSince(uint64(id))
		steady := time.Since(upSince) >= settleTime && !p.failedRecently(id) && p.raft.Acknowledged(id) >= index
		if known && steady && !s.Unfit && muchCloser(s.Distance, own.Distance) {
			return id
		}
	}
	return 0
}

// transferIfDistant transfers the leadership if another voter has been much closer to a majority for settleTime.
func (n *Node) transferIfDistant(ctx context.Context) {
	closer := n.placement.closerVoter(0)
	for end := time.Now().Add(settleTime); closer != 0 && time.Now().Before(end); {
		log, _ := n.raft.LogState()
		sleep(ctx, time.Second)
		if ctx.Err() != nil {
			return
		}
		closer = n.placement.closerVoter(log.Committed)
	}
	if closer == 0 {
		return
	}
	n.log.Info().Dur("round_trip_ms", n.placement.standing().Distance).
		Msg("another member is much closer to a majority than this leader: transferring the leadership")
	limited, cancel := context.WithTimeout(ctx, n.proposer.answerTimeout())
	defer cancel()
	n.raft.HandOver(limited, closer)
	if n.raft.Leads() {
		n.placement.noteFailure(closer) // each attempt pauses the writes
	} else {
		n.placement.beginProbation()
	}
}
