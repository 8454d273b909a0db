package main

import (
	"context"
	"flag"
	"fmt"
	"strings"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5"
	"golang.org/x/sync/errgroup"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
)

var clientCount, writesPerTurn int

func expiringFlags(flags *flag.FlagSet) {
	flags.IntVar(&clientCount, "clients", 16, "number of clients that write at the same time")
	flags.IntVar(&writesPerTurn, "writes", 4000, "number of writes of all clients in one turn")
}

const (
	keysPerCall   = 20_000 // each call has its own keys, so that no call ends the leases of another
	pipelineSize  = 100
	turnsPerRound = 20 // for the measurements with one client
)

// call is a prepared statement whose first parameter is a key.
type call struct {
	name, sql string
	args      []any // the other parameters
	locks     bool  // it runs between BEGIN and COMMIT
	count     atomic.Int64
}

// nextArgs returns the parameters with the next key.
func (c *call) nextArgs() []any {
	key := fmt.Sprint(c.name, "/", c.count.Add(1)%keysPerCall)
	return append([]any{key}, c.args...)
}

func (c *call) run(ctx context.Context, conn *pgx.Conn) error {
	if !c.locks {
		_, err := conn.Exec(ctx, c.sql, c.nextArgs()...)
		return err
	}
	return pgx.BeginFunc(ctx, conn, func(tx pgx.Tx) error {
		var token int64 // a try that returns NULL is an error
		return tx.QueryRow(ctx, c.sql, c.nextArgs()...).Scan(&token)
	})
}

// runConcurrently divides writesPerTurn calls among the connections.
func (c *call) runConcurrently(ctx context.Context, conns []*pgx.Conn) error {
	var started atomic.Int64
	var clients errgroup.Group
	for _, conn := range conns {
		clients.Go(func() error {
			for started.Add(1) <= int64(writesPerTurn) {
				if err := c.run(ctx, conn); err != nil {
					return err
				}
			}
			return nil
		})
	}
	return clients.Wait()
}

func (c *call) runPipeline(ctx context.Context, conn *pgx.Conn) error {
	b := &pgx.Batch{}
	for range pipelineSize {
		b.Queue(c.sql, c.nextArgs()...)
	}
	return conn.SendBatch(ctx, b).Close()
}

// expiring compares values that expire with plain writes, and a try with a lock, on a group of three nodes.
func expiring(ctx context.Context, t *trial) error {
	g, err := t.start(ctx, group.Options{Nodes: 3})
	if err != nil {
		return err
	}
	conns := make([]*pgx.Conn, max(1, clientCount))
	for i := range conns {
		conn, err := pgx.Connect(ctx, g.Nodes()[i%len(g.Nodes())].URL())
		if err != nil {
			return err
		}
		defer func() { _ = conn.Close(ctx) }()
		conns[i] = conn
	}

	value := strings.Repeat("v", 100)
	plain := &call{name: "plain write", sql: "SELECT raftable($1, $2)", args: []any{value}}
	constant := &call{name: "constant ttl", sql: "SELECT raftable_expiring($1, $2, '1 hour')", args: []any{value}}
	variable := &call{name: "ttl as parameter", sql: "SELECT raftable_expiring($1, $2, $3)", args: []any{value, time.Hour}}
	add := &call{name: "addition", sql: "SELECT raftable_add($1, 1, '1 hour')"}
	lock := &call{name: "BEGIN, lock, COMMIT", sql: "SELECT raftable_lock($1)", locks: true}
	try := &call{name: "BEGIN, try, COMMIT", sql: "SELECT raftable_try_lock($1)", locks: true}

	alone := func(c *call) error { return c.run(ctx, conns[0]) }
	for _, m := range []struct {
		title         string
		rounds, calls int // calls is the number of calls in one turn
		run           func(*call) error
		candidates    []*call
	}{
		{
			fmt.Sprint(len(conns), " CLIENTS"), t.rounds, writesPerTurn,
			func(c *call) error { return c.runConcurrently(ctx, conns) }, []*call{plain, constant, variable},
		},
		{"ONE WRITE", turnsPerRound * t.rounds, 1, alone, []*call{plain, constant, variable}},
		{"ONE LOCK", turnsPerRound * t.rounds, 1, alone, []*call{lock, try}},
		{
			fmt.Sprint("PIPELINE OF ", pipelineSize), turnsPerRound * t.rounds, pipelineSize,
			func(c *call) error { return c.runPipeline(ctx, conns[0]) }, []*call{plain, add, constant, variable},
		},
	} {
		ms, err := takeTurns(m.rounds, len(m.candidates), func(i int) error { return m.run(m.candidates[i]) })
		if err != nil {
			return fmt.Errorf("%s: %w", m.title, err)
		}
		t.row("%s\tMEDIAN IN MS\tCALLS PER SECOND\tFIRST RATE = 1", m.title)
		for i, c := range m.candidates {
			t.row("%s\t%.2f\t%.0f\t%.2f", c.name, ms[i], float64(m.calls)*1000/ms[i], ms[0]/ms[i])
		}
	}
	return nil
}
