package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/testing/downtime"
)

// failover measures how long sets fail after the leader's process has ended. A client sets keys through a follower,
// while the leader is ended and started again.
func failover(ctx context.Context, t *trial) error {
	g, err := t.start(ctx, group.Options{Nodes: 3})
	if err != nil {
		return err
	}

	t.row("SETS STOP FOR\tMEDIAN\t95TH PERCENTILE\tWORST OF %d", t.rounds)
	for _, way := range []struct {
		name string
		end  func(*group.Node) error
	}{
		{"kill -9", (*group.Node).Kill},
		{"SIGTERM", (*group.Node).Stop},
	} {
		var gaps []time.Duration
		for round := range t.rounds {
			gap, err := endLeader(ctx, g, way.end)
			if err != nil {
				return fmt.Errorf("round %d, %s: %w", round+1, way.name, err)
			}
			gaps = append(gaps, gap)
		}
		t.row("%s\t%s", way.name, percentiles(gaps, 50, 95, 100))
	}
	return nil
}

// endLeader ends the leader while keys are set through another node, and returns the longest time between two sets.
func endLeader(ctx context.Context, g *group.Group, end func(*group.Node) error) (time.Duration, error) {
	leader, err := g.Leader(ctx)
	if err != nil {
		return 0, err
	}

	c := &downtime.Client{URL: g.After(leader).URL()}
	stop := repeat(ctx, c, set)
	defer stop()
	if _, err := downtime.Await(ctx, []*downtime.Client{c}, time.Now()); err != nil {
		return 0, err
	}

	time.Sleep(settles)
	began := time.Now()
	if err := end(leader); err != nil {
		return 0, err
	}
	if _, err := downtime.Await(ctx, []*downtime.Client{c}, time.Now()); err != nil {
		return 0, err
	}

	time.Sleep(settles)
	stop()
	return downtime.Longest([]*downtime.Client{c}, began), errors.Join(leader.Start(ctx), leader.WaitReady(ctx))
}

// settles is the time for which clients work before and after a failure.
const settles = 100 * time.Millisecond

// Statements of the clients.
const (
	set = "SELECT raftable('key', $1)"
	get = "SELECT raftable('key') || $1"
)
