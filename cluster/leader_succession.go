package cluster

import (
	"cmp"
	"slices"
	"time"

	"github.com/rs/zerolog"

	"github.com/raftproxy/raftproxy/cluster/internal/raft"
)

const (
	negligibleDistance = 4 * time.Millisecond
	slowSync           = 100 * time.Millisecond // differences between faster disks are noise
	slowFactor         = 4                      // package raft applies the same factor to a single write
	settleTime         = 10 * time.Second
)

// moveReason is the reason for a voluntary leadership transfer.
type moveReason int

const (
	noMove moveReason = iota
	moveRequested
	moveStopping
	moveHalted
	moveBehind
	moveCongested
	moveSlowerDisk
	moveDistant
)

// moveReasons holds the delay, the log level and the log message for each moveReason.
var moveReasons = [...]struct {
	after   time.Duration // how long it must last: the next status messages may show that all members have become slow
	level   zerolog.Level
	message string // alerts match "transferring the leadership", so routine moves avoid these words
}{
	moveRequested: {level: zerolog.InfoLevel, message: "an operator's command moves the leadership"},
	moveStopping:  {level: zerolog.InfoLevel, message: "this leader is stopping, and hands over"},
	moveHalted:    {level: zerolog.WarnLevel, message: "this leader cannot apply changes: transferring the leadership"},
	moveBehind: {
		after: 3 * time.Second, level: zerolog.WarnLevel,
		message: "this leader applies changes too slowly: transferring the leadership",
	},
	moveCongested: {
		after: time.Second, level: zerolog.WarnLevel,
		message: "this leader replicates too slowly: transferring the leadership",
	},
	moveSlowerDisk: {
		after: 2 * time.Second, level: zerolog.WarnLevel,
		message: "the disk of this leader is much slower than the disk of another member: transferring the leadership",
	},
	moveDistant: {
		after: settleTime, level: zerolog.InfoLevel,
		message: "another member is much closer to a majority than this leader: transferring the leadership",
	},
}

// candidate is a reachable voter.
type candidate struct {
	lag
	standing
	id     raft.ID
	number uint64
}

// cost estimates the latency of a write if c is the leader. The estimate includes the disk sync time only if c or rival
// has a slow disk. noise is a margin for comparisons: c counts as better than rival only if rival's cost exceeds total
// by more than noise.
func (c candidate) cost(rival candidate) (total, noise time.Duration) {
	if max(c.sync, rival.sync) < slowSync {
		c.sync = 0
	}
	distance := max(c.Distance, negligibleDistance) // 3.8 ms are published as 0, but are hardly less than 4.1 ms
	return distance + c.sync, negligibleDistance + distance/2 + (slowFactor-1)*c.sync
}

// situation is the input of chooseSuccessor.
type situation struct {
	leader            candidate
	others            []candidate
	voters            int        // includes those that are unreachable
	request           moveReason // moveRequested or moveStopping, if the leader must go
	halted            bool       // see expirer.cannotEndLeases
	behind            bool       // see Node.farBehind; such a leader cannot confirm its leadership in time to end leases
	congested         bool       // see progress.congested
	pinned            bool       // an operator may have chosen the leader
	mayWaiveProbation bool       // a slow leader may hand over to a member on probation
}

// chooseSuccessor returns the voter that should take over the leadership, and the reason for the transfer. The reason
// is noMove if no transfer should happen. chooseSuccessor is a pure function.
func chooseSuccessor(s situation) (candidate, moveReason) {
	current := slices.DeleteFunc(slices.Clone(s.others), func(c candidate) bool { return !c.current(0) })
	slices.SortStableFunc(current, func(a, b candidate) int {
		x, _ := a.cost(s.leader)
		y, _ := b.cost(s.leader)
		return cmp.Or(falseFirst(a.Unable, b.Unable), falseFirst(a.Probation, b.Probation), cmp.Compare(x+a.age, y+b.age))
	})

	winWithoutLeader := len(current) > s.voters/2 // a congested leader's vote may not arrive

	for _, c := range current {
		own, _ := s.leader.cost(c)
		cost, noise := c.cost(s.leader)
		better := !c.Unable && cost+noise < own
		fasterDisk := s.leader.sync >= max(slowSync, slowFactor*c.sync)
		allowed := !c.Probation || s.mayWaiveProbation

		switch {
		case !c.canLead(0): // it is still applying its log, so it can vote, but would not campaign
		case s.request != noMove:
			return c, s.request
		case s.halted:
			return c, moveHalted
		case s.behind && !c.Unable && allowed:
			return c, moveBehind
		case s.congested && !c.Unable && winWithoutLeader:
			return c, moveCongested
		case better && fasterDisk && allowed:
			return c, moveSlowerDisk
		case better && !c.Probation && !s.pinned:
			return c, moveDistant
		}
	}
	return candidate{}, noMove
}
