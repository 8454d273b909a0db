package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/raftproxy/raftproxy/cluster"
	"github.com/raftproxy/raftproxy/internal/api/admin"
)

const (
	// spareTime is the time for which every check must succeed. In this time, load balancers notice that the node
	// is about to stop.
	spareTime = 5 * time.Second
	// spareLag is the number of log entries by which a member may be behind and still count as caught up.
	spareLag = 10_000
)

// errNeeded means that the group would have no majority without this node.
var errNeeded = errors.New("the group needs this node")

// awaitSpare waits until the group can continue without this node, and returns an error after a timeout. If the node is
// starting or does not answer, awaitSpare returns the error immediately.
func (c *statusCmd) awaitSpare() error {
	ctx, stop := interruptible(context.Background())
	defer stop()
	since := time.Now()
	for end := since.Add(max(c.Wait, spareTime)); ; time.Sleep(pollInterval) {
		err := c.withClientContext(ctx, func(ctx context.Context, a *admin.Client) error {
			st, err := statusOf(ctx, a)
			if err != nil {
				return err
			}
			return spare(&st.Status)
		})
		now := time.Now()
		if err != nil {
			since = now
		}
		switch {
		case err != nil && !errors.Is(err, errNeeded):
			return err
		case now.Sub(since) >= spareTime:
			return nil
		case now.After(end) && err != nil:
			return err
		}
	}
}

// spare returns an error if the group would have no majority without this member.
func spare(st *cluster.Status) error {
	if st.Leader == 0 {
		return nil // the group has no majority now, or this member does not belong to the group
	}
	voters, others := 0, 0
	for _, m := range st.Members {
		if !m.Votes {
			continue
		}
		voters++
		if !m.Self && m.Reachable && m.Lag != nil && *m.Lag < spareLag {
			others++
		}
	}
	if need := voters/2 + 1; voters > 2 && others < need {
		return fmt.Errorf("%w: %d other members are up and have caught up, but %d are required", errNeeded, others, need)
	}
	return nil
}
