package main

import (
	"fmt"
	"math"
	"net"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"github.com/jackc/pgx/v5/pgproto3"

	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
)

// idleCount is the number of sessions that idleSessions opens.
const idleCount = 5000

// idle measures the memory for idle sessions, and for those that listen for changes of the table.
func (b *bench) idle() error {
	if err := b.idleSessions("without TLS", false, "", 3); err != nil {
		return err
	}
	b.printf("\n")
	return b.idleSessions("that listen for changes", false, "LISTEN raftable", math.Inf(1))
}

// idleSessions opens many sessions, and compares the resident memory of raftproxy before and after. If statement is not
// empty, each session runs it first. most is the limit in KiB for a session.
func (b *bench) idleSessions(kind string, tls bool, statement string, most float64) error {
	dir, err := os.MkdirTemp(b.dir, "idle")
	if err != nil {
		return err
	}
	l, err := net.Listen("unix", filepath.Join(dir, "server"))
	if err != nil {
		return err
	}
	defer func() { _ = l.Close() }()
	go simulateServer(l)

	port, err := pgtest.FreePort()
	if err != nil {
		return err
	}
	cmd, err := node(*program, b.dir, port, l.Addr().String())
	if err != nil {
		return err
	}
	p, err := b.launch(cmd, port)
	if err != nil {
		return err
	}
	defer func() { _ = p.Kill() }()

	before := resident(p.Pid())
	for range idleCount {
		c, err := connectBulk(b.ctx, candidate{port: port, tls: tls})
		if err != nil {
			return err
		}
		defer func() { _ = c.Close() }()
		if statement != "" {
			if err := c.do(statement, 0); err != nil {
				return err
			}
		}
		c.buf = nil // this process has little memory for each session
	}

	size := float64(resident(p.Pid())-before) / idleCount
	text := fmt.Sprintf("%.1f KiB", size)
	if size > most {
		text += missedMark
	}
	b.printf("%d idle sessions %s: %s of raftproxy's memory for each.\n", idleCount, kind, text)
	return nil
}

// simulateServer accepts all clients of a simulated PostgreSQL server, which needs little memory for each of them.
func simulateServer(l net.Listener) {
	for {
		c, err := l.Accept()
		if err != nil {
			return
		}
		go func() {
			defer func() { _ = c.Close() }()
			answer(pgproto3.NewBackend(c, c))
		}()
	}
}

// answer sends a successful response to each message.
func answer(client *pgproto3.Backend) {
	if _, err := client.ReceiveStartupMessage(); err != nil {
		return
	}

	ready := &pgproto3.ReadyForQuery{TxStatus: 'I'}
	complete := &pgproto3.CommandComplete{CommandTag: []byte("SELECT 0")}
	client.Send(&pgproto3.AuthenticationOk{})
	client.Send(&pgproto3.BackendKeyData{ProcessID: 1, SecretKey: []byte{0, 0, 0, 1}})
	client.Send(ready)

	for client.Flush() == nil {
		m, err := client.Receive()
		if err != nil {
			return
		}
		switch m.(type) {
		case *pgproto3.Query:
			client.Send(complete)
			client.Send(ready)
		case *pgproto3.Parse:
			client.Send(&pgproto3.ParseComplete{})
		case *pgproto3.Bind:
			client.Send(&pgproto3.BindComplete{})
		case *pgproto3.Describe:
			client.Send(&pgproto3.NoData{})
		case *pgproto3.Execute:
			client.Send(complete)
		case *pgproto3.Sync:
			client.Send(ready)
		}
	}
}

// resident returns the resident memory of a process in KiB.
func resident(pid int) int {
	b, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	_, rest, _ := strings.Cut(string(b), "VmRSS:")
	n, _ := strconv.Atoi(strings.Fields(rest)[0])
	return n
}
