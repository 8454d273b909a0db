package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/testing/downtime"
)

// rolling restarts all nodes one after the other, as described in the docs, while clients of each node set and
// get keys in SQL. The clients of a node pause while it is restarted.
func rolling(ctx context.Context, t *trial) error {
	g, err := t.start(ctx, group.Options{Nodes: 3})
	if err != nil {
		return err
	}

	statements := []string{set, get}
	clients := make([][]*downtime.Client, len(statements))
	stops := make([][]func(), len(g.Nodes()))
	startClients := func(node int) {
		for i, sql := range statements {
			stops[node] = append(stops[node], repeat(ctx, clients[i][node], sql))
		}
	}
	stopClients := func(node int) {
		for _, stop := range stops[node] {
			stop()
		}
		stops[node] = nil
	}

	for node, n := range g.Nodes() {
		for i := range statements {
			clients[i] = append(clients[i], &downtime.Client{URL: n.URL()})
		}
		startClients(node)
		defer stopClients(node)
	}

	time.Sleep(time.Second)
	restarts := []time.Time{time.Now()}
	for range t.rounds {
		for node, n := range g.Nodes() {
			stopClients(node)
			if err := errors.Join(n.Stop(), n.Start(ctx), n.WaitReady(ctx)); err != nil {
				return err
			}
			startClients(node)
			restarts = append(restarts, time.Now())
		}
	}

	t.row("%d ROLLING RESTARTS\tCALLS\tFAILED\tSLOWEST OF A RESTART: MEDIAN\tWORST", t.rounds)
	t.row("sets\t%s", summary(clients[0], restarts))
	t.row("local gets\t%s", summary(clients[1], restarts))
	return nil
}

// summary describes the errors, and the delays that the restarts have caused. restarts has the times at which the first
// restart began, and each one ended.
func summary(clients []*downtime.Client, restarts []time.Time) string {
	count := 0
	slowest := make([]time.Duration, len(restarts)+1)
	for _, c := range clients {
		for _, one := range c.Since(time.Time{}) {
			count++
			i, _ := slices.BinarySearchFunc(restarts, one.Ended, time.Time.Compare)
			slowest[i] = max(slowest[i], one.Ended.Sub(one.Began))
		}
	}
	slowest = slowest[1:len(restarts)] // without the calls before and after the restarts
	return fmt.Sprintf("%d\t%v\t%s", count, downtime.Errors(clients), percentiles(slowest, 50, 100))
}
