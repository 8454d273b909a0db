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
type reason struct {
	after   time.Duration // how long it must last: the next status messages may show that all members have become slow
	level   zerolog.Level
	message string // alerts match "transferring the leadership", so routine moves avoid these words
}

var (
	stay       = reason{}
	requested  = reason{0, zerolog.InfoLevel, "an operator's command moves the leadership"}
	stopping   = reason{0, zerolog.InfoLevel, "this leader is stopping, and hands over"}
	halted     = reason{0, zerolog.WarnLevel, "this leader cannot apply changes: transferring the leadership"}
	congested  = reason{time.Second, zerolog.WarnLevel, "this leader replicates too slowly: transferring the leadership"}
	slowerDisk = reason{2 * time.Second, zerolog.WarnLevel,
		"the disk of this leader is much slower than the disk of another member: transferring the leadership"}
	distant = reason{settleTime, zerolog.InfoLevel,
		"another member is much closer to a majority than this leader: transferring the leadership"}
)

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
	return c.Distance + c.sync, negligibleDistance + c.Distance/2 + (slowFactor-1)*c.sync
}

// situation is the input of decide.
type situation struct {
	leader            candidate
	others            []candidate
	voters            int    // includes those that are unreachable
	request           reason // requested or stopping, if the leader must go
	halted, congested bool
	pinned            bool // an operator may have chosen the leader
}

// decide returns the voter that should take over and the reason, or stay. It is a pure function.
func decide(s situation) (candidate, reason) {
	current := slices.DeleteFunc(slices.Clone(s.others), func(c candidate) bool { return !c.current(0) })
	slices.SortStableFunc(current, func(a, b candidate) int {
		x, _ := a.cost(s.leader)
		y, _ := b.cost(s.leader)
		return cmp.Or(falseFirst(a.Unable, b.Unable), falseFirst(a.Probation, b.Probation), cmp.Compare(x+a.age, y+b.age))
	})
	for _, c := range current {
		own, _ := s.leader.cost(c)
		cost, noise := c.cost(s.leader)
		better := !c.Unable && !c.Probation && cost+noise < own
		switch {
		case s.request != stay:
			return c, s.request
		case s.halted:
			return c, halted
		case s.congested && !c.Unable && len(current) > s.voters/2: // they must win without the leader's vote
			return c, congested
		case better && s.leader.sync >= max(slowSync, slowFactor*c.sync):
			return c, slowerDisk
		case better && !s.pinned:
			return c, distant
		}
	}
	return candidate{}, stay
}
