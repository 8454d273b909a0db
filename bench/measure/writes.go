package main

import (
	"context"
	"flag"
	"fmt"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
)

var (
	memberTLS, deadFollower bool
	chosenCalls             string
)

func writeFlags(flags *flag.FlagSet) {
	commitFlags(flags)
	flags.BoolVar(&memberTLS, "tls", false, "use TLS between the nodes")
	flags.BoolVar(&deadFollower, "dead", false, "kill a follower first")
	flags.StringVar(&chosenCalls, "calls", "set,expiring,add", "calls to measure; others: large,get,linearizable,lock,sql")
}

// writeCalls are the statements that the benchmark writes can measure. $1 is the client's key.
var writeCalls = map[string]struct {
	sql           string
	besideWrites  bool // every second client sets its key instead, and is not counted
	inTransaction bool
}{
	"set":          {sql: "SELECT raftable($1, '" + strings.Repeat("v", 100) + "')"},
	"large":        {sql: "SELECT raftable($1, '" + strings.Repeat("v", 20_000) + "')"},
	"expiring":     {sql: "SELECT raftable_expiring($1, '" + strings.Repeat("v", 100) + "', '1 hour')"},
	"add":          {sql: "SELECT raftable_add('count/' || $1, 1, '1 hour')"},
	"get":          {sql: "SELECT raftable($1)"},
	"sql":          {sql: "SELECT $1::text"},
	"linearizable": {sql: "SELECT raftable($1, timeout_ms => 5000)", besideWrites: true},
	"lock":         {sql: "SELECT raftable_lock($1)", besideWrites: true, inTransaction: true},
}

// writes measures concurrent calls on three nodes, for each program in turn.
func writes(ctx context.Context, t *trial) error {
	const mostClients = 64
	programs := strings.Fields(t.program + " " + otherProgram)
	conns := make([][]*pgx.Conn, len(programs))
	for i := range programs {
		t.program = programs[i]
		nodes, err := startWriteNodes(ctx, t)
		if err != nil {
			return err
		}
		for client := range mostClients {
			conn, err := pgx.Connect(ctx, nodes[client%len(nodes)].URL())
			if err != nil {
				return err
			}
			defer func() { _ = conn.Close(ctx) }()
			conns[i] = append(conns[i], conn)
		}
	}

	t.row("CALLS PER SECOND\tclients\t%s", strings.Join(programs, "\t"))
	for name := range strings.SplitSeq(chosenCalls, ",") {
		if _, known := writeCalls[name]; !known {
			return fmt.Errorf("unknown call %q", name)
		}
		for _, clients := range []int{1, 8, mostClients} {
			rates, err := medianTurns(t.rounds, len(conns), func(i int) (float64, error) {
				return callRate(ctx, name, conns[i][:clients])
			})
			if err != nil {
				return fmt.Errorf("%s: %w", name, err)
			}
			row := fmt.Sprintf("%s\t%d", name, clients)
			for _, rate := range rates {
				row += fmt.Sprintf("\t%.0f (%.2f)", rate, rate/rates[len(rates)-1])
			}
			t.row("%s", row)
		}
	}
	return nil
}

// startWriteNodes starts a group, and returns its running nodes. The first is a follower, and the last is the leader.
func startWriteNodes(ctx context.Context, t *trial) ([]*group.Node, error) {
	g, err := startDistantGroup(ctx, t)
	if err != nil {
		return nil, err
	}
	leader, err := g.Leader(ctx)
	if err != nil {
		return nil, err
	}
	nodes := []*group.Node{g.After(leader), g.After(g.After(leader)), leader}
	if deadFollower {
		return nodes[1:], nodes[0].Kill()
	}
	return nodes, nil
}

// callRate lets each connection repeat a call for one turn, and returns the calls per second.
func callRate(ctx context.Context, name string, conns []*pgx.Conn) (float64, error) {
	var counted atomic.Int64
	began := time.Now()
	_, err := rate(len(conns), func(client int) error {
		call := writeCalls[name]
		if call.besideWrites && client%2 == 1 {
			call = writeCalls["set"]
		} else {
			counted.Add(1)
		}

		key := "k" + strconv.Itoa(client)
		if call.inTransaction {
			return pgx.BeginFunc(ctx, conns[client], func(tx pgx.Tx) error {
				_, err := tx.Exec(ctx, call.sql, key)
				return err
			})
		}
		_, err := conns[client].Exec(ctx, call.sql, key)
		return err
	})
	return float64(counted.Load()) / time.Since(began).Seconds(), err
}
