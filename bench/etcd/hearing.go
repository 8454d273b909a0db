package main

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
)

// askingClient follows the table with raftable_changes(), as clients behind a connection pooler do.
type askingClient struct{ sqlClient }

func (c askingClient) watch(ctx context.Context, key string) (next func() error, err error) {
	var since int64
	ask := func() error {
		rows, err := c.Query(ctx, "SELECT revision FROM raftable_changes($1, $2, 60000)", since, key)
		if err == nil {
			_, err = pgx.ForEachRow(rows, []any{&since}, func() error { return nil })
		}
		return err
	}
	return ask, c.QueryRow(ctx, "SELECT max(revision) FROM raftable_changes()").Scan(&since)
}

// notifyingClient uses PostgreSQL's own notifications, within one server.
type notifyingClient struct{ sqlClient }

func (c notifyingClient) set(ctx context.Context, key, value string) error {
	_, err := c.Exec(ctx, "SELECT pg_notify($1, $2)", "raftable:"+key, value)
	return err
}

// followers returns the contenders, and two other ways to follow a key in SQL.
func followers(g *group.Group, contenders []contender) []contender {
	asking := contender{"raftproxy, raftable_changes()", nil, func(ctx context.Context, node int) (client, error) {
		conn, err := pgx.Connect(ctx, g.Nodes()[node].URL())
		return askingClient{sqlClient{conn}}, err
	}}
	notifying := contender{"PostgreSQL, one server, LISTEN", nil, func(ctx context.Context, _ int) (client, error) {
		postgres := g.Nodes()[0].Postgres
		conn, err := pgx.Connect(ctx, pgtest.URL(postgres.Addr(), postgres.Password()))
		return notifyingClient{sqlClient{conn}}, err
	}}
	contenders = []contender{contenders[0], asking, contenders[1], notifying}
	contenders[0].name += ", LISTEN"
	contenders[2].name += ", watch"
	return contenders
}

// hearing measures the time from the moment when a client sets a key until a client of another node is notified.
func hearing(ctx context.Context, contenders []contender) error {
	times := make([][]time.Duration, len(contenders))
	for round := range *rounds {
		for i, c := range contenders {
			heard, err := c.hear(ctx, round)
			if err != nil {
				return fmt.Errorf("%s: %w", c.name, err)
			}
			times[i] = append(times[i], heard...)
		}
	}

	fmt.Print("\n| heard through | median | 95 of 100 |\n|---|---|---|\n")
	for i, c := range contenders {
		slices.Sort(times[i])
		at := func(percent int) float64 { return times[i][(len(times[i])-1)*percent/100].Seconds() * 1000 }
		fmt.Printf("| %s | %.2f ms | %.2f ms |\n", c.name, at(50), at(95))
	}
	return nil
}

// hear returns the time between each set and the notification about it.
func (c contender) hear(ctx context.Context, first int) (times []time.Duration, err error) {
	ctx, cancel := context.WithTimeout(ctx, *each+time.Minute)
	defer cancel()

	sets, err := c.connect(ctx, first%nodes)
	if err != nil {
		return nil, err
	}
	defer sets.close()

	hears, err := c.connect(ctx, (first+1)%nodes)
	if err != nil {
		return nil, err
	}
	defer hears.close()
	next, err := hears.watch(ctx, "heard")
	if err != nil {
		return nil, err
	}

	begin := time.Now()
	for n := 0; time.Since(begin) < *each; n++ {
		sent := time.Now()
		set := make(chan error, 1)
		go func() { set <- sets.set(ctx, "heard", strconv.Itoa(n)) }()
		if err := next(); err != nil {
			return nil, err
		}
		times = append(times, time.Since(sent))
		if err := <-set; err != nil {
			return nil, err
		}
		time.Sleep(time.Millisecond) // let the other client become idle again
	}
	return times, nil
}
