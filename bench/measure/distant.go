package main

import (
	"bytes"
	"context"
	"flag"
	"fmt"
	"io"
	"net"
	"strings"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
)

var (
	roundTrip    time.Duration
	otherProgram string
)

func distantFlags(flags *flag.FlagSet) {
	flags.DurationVar(&roundTrip, "round-trip", time.Millisecond, "added round trip to PostgreSQL")
	flags.StringVar(&otherProgram, "other", "", "another binary to measure in the same run")
}

const (
	insertRow     = "INSERT INTO t VALUES ($1)"
	writeAtCommit = "SELECT raftable_on_commit($1, 'v')"
)

// conversations are sent statement by statement, without names, as libpq does.
var conversations = []struct {
	name       string
	statements []string
}{
	{"get", []string{"SELECT raftable($1)"}},
	{"get, joined key", []string{"SELECT raftable('user/' || $1)"}},
	{"addition, joined key", []string{"SELECT raftable_add('rate/' || $1, 1)"}},
	{"write in RETURNING", []string{insertRow + " RETURNING raftable(v, 'v')"}},
	{"write at commit", []string{"BEGIN", insertRow, writeAtCommit, "COMMIT"}},
	{"the same with a savepoint", []string{
		"BEGIN", writeAtCommit, "SAVEPOINT s", writeAtCommit, "ROLLBACK TO s", insertRow, "COMMIT",
	}},
}

// emptyFunctions let a direct connection run the conversations.
const emptyFunctions = `CREATE TABLE t (v text);
CREATE FUNCTION raftable(text, text = '') RETURNS text LANGUAGE sql AS 'SELECT $1';
CREATE FUNCTION raftable_add(text, int) RETURNS int LANGUAGE sql AS 'SELECT $2';
CREATE FUNCTION raftable_on_commit(text, text) RETURNS void LANGUAGE sql AS ''`

// distant measures common calls through one node whose server is distant, and through a direct connection of the same
// distance.
func distant(ctx context.Context, t *trial) error {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return err
	}
	defer l.Close()
	server := l.Addr().String()

	programs := strings.Fields(t.program + " " + otherProgram)
	urls := []string{pgtest.URL(server, pgtest.DefaultPassword)}
	pg, err := pgtest.Start(ctx, pgtest.Options{})
	if err != nil {
		return err
	}
	defer func() { _ = pg.Close() }()
	if err := pgtest.Execute(ctx, pg.URL(), emptyFunctions); err != nil {
		return err
	}
	go relay(l, pg.Addr())

	upstream := func(*group.Node) []string { return []string{"--upstream", server} }
	for _, t.program = range programs {
		g, err := t.start(ctx, group.Options{Nodes: 1, Args: upstream})
		if err != nil {
			return err
		}
		urls = append(urls, g.Nodes()[0].URL())
	}

	t.row("MEDIAN IN MS\tdirect\t%s", strings.Join(programs, "\t"))
	return measureConversations(ctx, t, urls)
}

func measureConversations(ctx context.Context, t *trial, urls []string) error {
	var conns []*pgconn.PgConn
	for _, url := range urls {
		conn, err := pgconn.Connect(ctx, url)
		if err != nil {
			return err
		}
		defer func() { _ = conn.Close(ctx) }()
		conns = append(conns, conn)
	}

	for _, c := range conversations {
		medians, err := takeTurns(t.rounds, len(conns), func(i int) error { return converse(ctx, conns[i], c.statements) })
		if err != nil {
			return fmt.Errorf("%s: %w", c.name, err)
		}
		row := c.name
		for _, ms := range medians {
			row += fmt.Sprintf("\t%.2f", ms)
		}
		t.row("%s", row)
	}
	return nil
}

func converse(ctx context.Context, conn *pgconn.PgConn, statements []string) error {
	for _, sql := range statements {
		var values [][]byte
		if strings.Contains(sql, "$1") {
			values = [][]byte{[]byte("k")}
		}
		if _, err := conn.ExecParams(ctx, sql, values, nil, nil, nil).Close(); err != nil {
			return err
		}
	}
	return nil
}

// relay forwards connections to a server until the listener is closed.
func relay(l net.Listener, address string) {
	for {
		client, err := l.Accept()
		if err != nil {
			return
		}
		server, err := net.Dial("tcp", address)
		if err != nil {
			client.Close()
			continue
		}
		go copyDelayed(server, client)
		go func() {
			defer client.Close()
			_, _ = io.Copy(client, server)
		}()
	}
}

// copyDelayed delivers each piece of data one round trip after it has arrived.
func copyDelayed(to, from net.Conn) {
	type piece struct {
		data []byte
		due  time.Time
	}
	pieces := make(chan piece, 100)
	defer close(pieces)
	go func() {
		defer to.Close()
		for p := range pieces {
			time.Sleep(time.Until(p.due))
			_, _ = to.Write(p.data) // the other direction notices a closed connection
		}
	}()

	buffer := make([]byte, 64<<10)
	for {
		n, err := from.Read(buffer)
		if err != nil {
			return
		}
		pieces <- piece{data: bytes.Clone(buffer[:n]), due: time.Now().Add(roundTrip)}
	}
}
