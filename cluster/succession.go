package cluster

import (
	"cmp"
	"slices"
	"time"

	"github.com/rs/zerolog"

	"github.com/raftproxy/raftproxy/cluster/raft"
)

const (
	negligibleDistance = 4 * time.Millisecond
	slowSync           = 100 * time.Millisecond // differences between faster disks are noise
	slowFactor         = 4                      // package raft applies the same factor to a single write
	settleTime         = 10 * time.Second
)

// reason is a reason for a voluntary move of the leadership.
type reason int

const (
	stay reason = iota
	requested
	stopping
	halted
	congested
	slowerDisk
	distant
)

// reasons describes each reason.
var reasons = [...]struct {
	after   time.Duration // how long it must last: the next status messages may show that all members have become slow
	level   zerolog.Level
	message string // alerts match "transferring the leadership", so routine moves avoid these words
}{
	requested: {level: zerolog.InfoLevel, message: "an operator's command moves the leadership"},
	stopping:  {level: zerolog.InfoLevel, message: "this leader is stopping, and hands over"},
	halted:    {level: zerolog.WarnLevel, message: "this leader cannot apply changes: transferring the leadership"},
	congested: {
		after: time.Second, level: zerolog.WarnLevel,
		message: "this leader replicates too slowly: transferring the leadership",
	},
	slowerDisk: {
		after: 2 * time.Second, level: zerolog.WarnLevel,
		message: "the disk of this leader is much slower than the disk of another member: transferring the leadership",
	},
	distant: {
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

// cost returns the time that a write takes if c leads. It includes the sync only if a disk of c or its rival is slow.
func (c candidate) cost(rival candidate) (total, noise time.Duration) {
	if max(c.sync, rival.sync) < slowSync {
		c.sync = 0
	}
	distance := max(c.Distance, negligibleDistance) // 3.8 ms are published as 0, but are hardly less than 4.1 ms
	return distance + c.sync, negligibleDistance + distance/2 + (slowFactor-1)*c.sync
}

// situation is the input of decide.
type situation struct {
	leader            candidate
	others            []candidate
	voters            int    // includes those that are unreachable
	request           reason // requested or stopping, if the leader must go
	halted, congested bool
	pinned            bool // an operator may have chosen the leader
	mayWaiveProbation bool // a leader with a slow disk may hand over to a member on probation
}

// decide returns the voter that should take over and the reason, or stay. It is a pure function.
func decide(s situation) (candidate, reason) {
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

		switch {
		case !c.canLead(0):
		case s.request != stay:
			return c, s.request
		case s.halted:
			return c, halted
		case s.congested && !c.Unable && winWithoutLeader:
			return c, congested
		case better && fasterDisk && (!c.Probation || s.mayWaiveProbation):
			return c, slowerDisk
		case better && !c.Probation && !s.pinned:
			return c, distant
		}
	}
	return candidate{}, stay
}
