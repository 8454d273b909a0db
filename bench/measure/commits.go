package main

import (
	"context"
	"flag"
	"fmt"
	"net"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
)

func commitFlags(flags *flag.FlagSet) {
	flags.DurationVar(&turnTime, "time", 2*time.Second, "length of one turn")
	flags.DurationVar(&roundTrip, "delay", 0, "added time for each message between the nodes")
	flags.StringVar(&otherProgram, "other", "", "another binary to measure in the same run")
}

// commits measures transactions that change a row of their own, and write a key at commit. The clients are spread over
// three nodes with one PostgreSQL server.
func commits(ctx context.Context, t *trial) error {
	const mostClients = 64
	programs := strings.Fields(t.program + " " + otherProgram)
	conns := make([][]*pgx.Conn, len(programs))
	for i := range programs {
		t.program = programs[i]
		g, err := startDistantGroup(ctx, t)
		if err != nil {
			return err
		}
		const schema = "CREATE TABLE t (id int PRIMARY KEY, v int); INSERT INTO t SELECT generate_series(0, 99), 0"
		if err := pgtest.Execute(ctx, g.Nodes()[0].URL(), schema); err != nil {
			return err
		}
		for client := range mostClients {
			conn, err := pgx.Connect(ctx, g.Nodes()[client%3].URL())
			if err != nil {
				return err
			}
			defer func() { _ = conn.Close(ctx) }()
			conns[i] = append(conns[i], conn)
		}
	}

	t.row("TRANSACTIONS PER SECOND\tclients\t%s", strings.Join(programs, "\t"))
	for _, keys := range []string{"separate keys", "one shared key"} {
		for _, clients := range []int{8, mostClients} {
			var calls []func(int) error
			for _, all := range conns {
				calls = append(calls, func(client int) error {
					return commitRow(ctx, all[client], client, keys == "one shared key")
				})
			}
			rates, err := medianRates(t.rounds, clients, calls...)
			if err != nil {
				return err
			}
			row := fmt.Sprintf("%s\t%d", keys, clients)
			for _, rate := range rates {
				row += fmt.Sprintf("\t%.0f", rate)
			}
			t.row("%s", row)
		}
	}
	return nil
}

func commitRow(ctx context.Context, conn *pgx.Conn, row int, shared bool) error {
	key := fmt.Sprint("row/", row)
	if shared {
		key = "shared"
	}
	return pgx.BeginFunc(ctx, conn, func(tx pgx.Tx) error {
		if _, err := tx.Exec(ctx, "UPDATE t SET v = v + 1 WHERE id = $1", row); err != nil {
			return err
		}
		_, err := tx.Exec(ctx, writeAtCommit, key)
		return err
	})
}

// startDistantGroup starts three nodes with one server. A relay delays the messages to each node by roundTrip.
func startDistantGroup(ctx context.Context, t *trial) (*group.Group, error) {
	var relayErr error
	behindRelay := func(n *group.Node) []string {
		if roundTrip == 0 {
			return nil
		}
		_, port, _ := net.SplitHostPort(n.Raft)
		address := net.JoinHostPort("127.0.0.2", port)
		l, err := net.Listen("tcp", n.Raft)
		if err != nil {
			relayErr = err
			return nil
		}
		t.cleanups = append(t.cleanups, l.Close)
		go relay(l, address)
		return []string{"--raft-listen", address}
	}

	server := pgtest.Options{Config: []string{"max_connections = 100", "fsync = on", "synchronous_commit = on"}}
	options := group.Options{Nodes: 3, OneServer: true, Plain: !memberTLS, Postgres: server, Args: behindRelay}
	g, err := t.start(ctx, options)
	if relayErr != nil {
		return nil, relayErr
	}
	return g, err
}
