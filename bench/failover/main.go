// Command failover measures how long sets fail after the leader's process has ended. It starts a group of three nodes
// on this machine, each with a PostgreSQL server. A client sets keys through a follower, while the leader is ended and
// started again.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"log"
	"os"
	"text/tabwriter"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/raftproxy/raftproxy/bench/outage"
	"github.com/raftproxy/raftproxy/internal/sandbox/group"
)

var (
	program = flag.String("raftproxy", "bin/raftproxy", "the binary to measure")
	rounds  = flag.Int("rounds", 20, "how often to end the leader in each way")
	rolling = flag.Bool("rolling", false, "restart all nodes one after the other instead, -rounds times, "+
		"and measure sets and local gets through the other nodes")
)

func main() {
	flag.Parse()
	log.SetFlags(0)
	if err := run(context.Background()); err != nil {
		log.Fatal("failover: ", err)
	}
}

func run(ctx context.Context) (err error) {
	g, err := group.Start(ctx, group.Options{Binary: *program, Nodes: 3})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, g.Close()) }()
	if *rolling {
		return roll(ctx, g)
	}
	t := tabwriter.NewWriter(os.Stdout, 0, 0, 2, ' ', 0)
	_, _ = fmt.Fprintf(t, "sets stop for\tmedian\t95th percentile\tworst\tof %d\n", *rounds)
	for _, way := range []struct {
		name string
		end  func(*group.Node) error
	}{
		{"kill -9", (*group.Node).Kill},
		{"SIGTERM", (*group.Node).Stop},
	} {
		var gaps []time.Duration
		for round := range *rounds {
			gap, err := fail(ctx, g, way.end)
			if err != nil {
				return fmt.Errorf("round %d, %s: %w", round+1, way.name, err)
			}
			gaps = append(gaps, gap)
		}
		at := func(percent int) time.Duration { return outage.Percentile(gaps, percent).Round(time.Millisecond) }
		_, _ = fmt.Fprintf(t, "%s\t%v\t%v\t%v\n", way.name, at(50), at(95), at(100))
	}
	return t.Flush()
}

// fail ends the leader while keys are set through another node, and returns the longest time without a successful set.
func fail(ctx context.Context, g *group.Group, end func(*group.Node) error) (time.Duration, error) {
	leader, err := g.Leader(ctx)
	if err != nil {
		return 0, err
	}
	c := &outage.Client{URL: g.Nodes()[leader.ID%uint64(len(g.Nodes()))].URL()}
	stop := start(ctx, c, set)
	defer stop()
	if _, err := outage.Await(ctx, []*outage.Client{c}, time.Now()); err != nil {
		return 0, err
	}
	time.Sleep(settles)
	began := time.Now()
	if err := end(leader); err != nil {
		return 0, err
	}
	if _, err := outage.Await(ctx, []*outage.Client{c}, time.Now()); err != nil {
		return 0, err
	}
	time.Sleep(settles)
	stop()
	return outage.Longest([]*outage.Client{c}, began), errors.Join(leader.Start(ctx), leader.WaitReady(ctx))
}

// settles is the time for which clients work before and after a failure.
const settles = 100 * time.Millisecond

// Statements of the clients.
const (
	set = "SELECT raftable('key', $1)"
	get = "SELECT raftable('key') || $1"
)

// start lets a client execute a statement repeatedly. stop waits until the last call has ended.
func start(ctx context.Context, c *outage.Client, sql string) (stop func()) {
	working, cancel := context.WithCancel(ctx)
	done := make(chan struct{})
	go func() {
		defer close(done)
		c.Run(working, func(_ context.Context, conn *pgx.Conn) error {
			_, err := conn.Exec(ctx, sql, time.Now().String())
			return err
		})
	}()
	return func() {
		cancel()
		<-done
	}
}
