package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/raftproxy/raftproxy/cluster/internal/raft"
)

// handOverPause is the minimum time between two automatic leadership transfers by the same member. The limit exists
// because each transfer pauses writes.
const handOverPause = 30 * time.Second

// transfer makes one attempt to transfer the leadership. All voluntary transfers go through this method.
func (p *placement) transfer(ctx context.Context, to candidate, why moveReason) {
	event := p.log.WithLevel(moveReasons[why].level).
		Dur("sync_ms", p.progress.of(p.id).sync).Dur("round_trip_ms", p.standing().Distance)
	if why == moveCongested { // a transfer would wait behind the backlog, and Resign chooses the successor itself
		event.Msg(moveReasons[why].message)
		p.raft.Resign()
		return
	}

	event.Uint64("successor", to.number).Msg(moveReasons[why].message)
	ctx, cancel := context.WithTimeout(ctx, p.proposer.answerTimeout())
	defer cancel()
	p.raft.HandOver(ctx, to.id)
}

// plannedMove is a pending leadership transfer. The transfer begins only when its reason has persisted long enough.
type plannedMove struct {
	why     moveReason
	since   time.Time
	written uint64 // the leader's last index at that time
}

// due reports whether the move to a candidate can begin.
func (m plannedMove) due(to candidate) bool {
	// The successor's disk may turn out to be as slow as the leader's once a large entry reaches it. So wait until the
	// successor has synced the entries that the leader had when the move was planned.
	unmeasured := m.why == moveSlowerDisk && to.synced < m.written
	return m.why != noMove && time.Since(m.since) >= moveReasons[m.why].after && !unmeasured
}

// steerLeadership transfers the leadership whenever chooseSuccessor has returned the same reason for long enough. It
// runs until ctx ends.
func (n *Node) steerLeadership(ctx context.Context) {
	p := n.placement
	var planned plannedMove
	// Two actions are each allowed at most once per probation period: resigning because of congestion, and handing over to
	// a successor that is on probation. They are limited because the successor may be no better than this leader. For
	// example, if two members' disks are slow only while they lead, the two would otherwise swap the leadership forever.
	var resigned, waived time.Time

	for ; ctx.Err() == nil; sleep(ctx, watchInterval) {
		leader := n.raft.Leader()
		if leader.ID != n.id || n.raft.Suspended() {
			planned = plannedMove{}
			continue
		}

		s := p.situation()
		s.halted = n.expirer.cannotEndLeases()
		s.behind = n.farBehind()
		s.congested = time.Since(resigned) >= p.probation && n.progress.congested()
		s.mayWaiveProbation = time.Since(waived) >= p.probation
		to, why := chooseSuccessor(s)
		if why != planned.why {
			planned = plannedMove{why: why, since: time.Now(), written: n.progress.of(n.id).index}
		}
		if !planned.due(to) {
			continue
		}

		if why == moveCongested {
			resigned = time.Now()
		}
		if slow := why == moveSlowerDisk || why == moveBehind; slow && to.Probation {
			waived = time.Now()
		}
		// A leader that hands over is put on probation if it is at fault. Being far from the majority counts as a fault only
		// if the leader's round-trip time has jumped during this term.
		if atFault := why != moveDistant || p.worsenedIn.Load() == leader.Term; atFault {
			p.beginProbation(n.id)
		}

		p.transfer(ctx, to, why)
		sleep(ctx, handOverPause)
		planned = plannedMove{}
		if wasAsked := why != moveCongested; wasAsked && n.expirer.stillLeads(leader) {
			p.beginProbation(to.id) // it has failed to take over
		}
	}
}

// HandOver prepares the stop of this member. It transfers the leadership if this member leads and another voter is
// current, which spares the group an election. HandOver returns when that attempt is over, or when ctx ends.
func (n *Node) HandOver(ctx context.Context) {
	n.placement.leaving.extend(n.placement.probation)
	s := n.placement.situation()
	s.request = moveStopping
	if to, why := chooseSuccessor(s); why != noMove && n.raft.Leads() {
		n.placement.transfer(ctx, to, why)
	}
}

// Lead transfers the leadership to the member with the given number, which keeps it until it fails or restarts. Number
// 0 stands for any member except the present leader. Lead waits until that member is current.
func (a *memberAdmin) Lead(ctx context.Context, number uint64) error {
	members, voters, err := a.changes.current(ctx)
	if err != nil {
		return err
	}

	anyOther := number == 0
	firstLeader := a.raft.Leader().ID
	var tried time.Time
	// If a step returns an error with final set to false, await returns that error only if ctx ends before the next step.
	return a.await(ctx, func(committed uint64) (final bool, err error) {
		leader := a.raft.Leader()
		s := a.placement.situation()
		s.request = moveRequested
		best, _ := chooseSuccessor(s)

		switch m := members.ByNumber(cmp.Or(number, best.number)); {
		case anyOther && leader.ID != firstLeader:
			return leader.ID != 0, nil
		case anyOther && m == nil: // a voter that is reachable may still catch up
			return len(s.others) == 0, errors.New("no other voter is reachable and current")
		case m == nil:
			return true, fmt.Errorf("the group has no member %d", number)
		case !voters[m.ID]:
			return true, fmt.Errorf("member %d is not a voter, so it cannot become the leader", m.Number)
		case !a.peers.reaches(*m): // after an attempt, it may still take over
			return tried.IsZero(), fmt.Errorf("member %d is unreachable", m.Number)
		case m.ID == leader.ID: // final once it knows that it was chosen, or it might hand over again
			return a.placement.announceChoice(leader), nil
		case !a.progress.of(m.ID).canLead(committed):
			return false, a.errBehind(*m, "the leadership was not transferred")
		case time.Since(tried) >= 2*a.proposer.answerTimeout():
			// The leader drops proposals during a transfer attempt. Leave enough time between attempts for the first retry of a
			// dropped proposal to arrive before the next attempt.
			tried = time.Now()
			a.placement.transfer(ctx, candidate{id: m.ID, number: m.Number}, moveRequested)
		}

		if sameLeader := leader.ID != 0 && a.raft.Leader().ID == leader.ID; sameLeader {
			err = errors.New("the successor has not taken over the leadership in time. Its disk or its link may be too " +
				"slow: check raftproxy status, and run the command again when there are fewer writes")
		}
		return false, err
	})
}

// logLeader logs each new leader.
func (n *Node) logLeader(l *raft.Leadership) {
	if l.ID == 0 {
		n.log.Info().Uint64("term", l.Term).Msg("the group has no leader")
		return
	}
	if m := n.fsm.Members().ByID(l.ID); m != nil {
		n.log.Info().Uint64("leader", m.Number).Uint64("term", l.Term).Msg("leader elected")
	}
}
