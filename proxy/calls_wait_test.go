package proxy

import (
	"context"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/sqlstate"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/wiretest"
)

// TestStatementTimeout checks that statement_timeout ends a call that waits for the Raft group forever, with the same
// error as for a statement on the server. It sets the timeout in various ways.
func TestStatementTimeout(t *testing.T) {
	t.Parallel()
	pg := pgtest.New(t, pgtest.Options{})
	table := wiretest.NewTable()
	table.Put("k", "old")
	var proposed atomic.Bool
	table.Block = func(ctx context.Context) error {
		<-ctx.Done()
		switch {
		case context.Cause(ctx) == context.DeadlineExceeded:
			return &sqlstate.Error{State: "55000", Message: "no leader"}
		case proposed.Load():
			return &sqlstate.Error{State: "40003", Message: "outcome unknown"}
		}
		return &sqlstate.Error{State: "57014", Message: "canceling statement due to user request", Detail: "Nothing was set."}
	}
	_, addr := startProxy(t, Config{Upstream: pg.Addr(), Table: table, Logger: testLogger(t), SetTimeout: time.Hour})

	const (
		ended = `C="57014" M="canceling statement due to statement timeout"`
		set   = "SELECT raftable('k', 'v')"
	)
	control := dialWire(t, pg.Addr())
	control.expect("SET statement_timeout = 200; SELECT pg_sleep(1000)", ended)
	control.expect("RESET statement_timeout", "C RESET")
	control.expect("CREATE ROLE hasty LOGIN SUPERUSER; ALTER ROLE hasty SET statement_timeout = 200", "C ALTER ROLE")

	for _, c := range []struct{ name, before, text string }{
		{"SET", "SET statement_timeout = '200ms'", set},
		{"a function", "SELECT set_config('statement_timeout', '200', false)", set},
		{"SET LOCAL", "BEGIN; SET LOCAL statement_timeout = 200", set},
		{"one query", "SELECT 1", "SET statement_timeout = 200; " + set + "; SELECT 2"},
		{"with a list", "SET statement_timeout = 200", "SELECT raftable(), raftable('k', 'v')"},
		{"an argument that the server evaluates", "SET statement_timeout = 200", "SELECT raftable('k', upper('v'))"},
		{"in a CASE", "SET statement_timeout = 200", "SELECT CASE WHEN now() IS NULL THEN raftable('k', 'v') END, CASE " +
			"WHEN now() IS NOT NULL THEN raftable('k', 'v', 100000) END"},
		{"RETURNING", "CREATE TEMP TABLE t (n int); SET statement_timeout = 200",
			"INSERT INTO t VALUES (1) RETURNING raftable('k', 'v')"},
		{"many rows", "SET statement_timeout = 200", "SELECT raftable('k', n::text) FROM generate_series(1, 2000) AS n"},
		{"a linearizable get", "SET statement_timeout = 200", "SELECT raftable('k', timeout_ms => 60000)"},
		{
			"a linearizable get in an expression", "SET statement_timeout = 200",
			"SELECT upper(raftable('k', timeout_ms => 60000))",
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			w := dialWire(t, addr)
			w.ask(c.before)
			w.expect(c.text, ended)
			eventually(t, "the server completes a ROLLBACK within the timeout", func() bool {
				return strings.HasSuffix(w.ask("ROLLBACK"), "Z I")
			})
			w.expect("SELECT raftable('k')", `D "old"`)
		})
	}

	t.Run("set for the role", func(t *testing.T) {
		w := dialWire(t, addr, "user", "hasty")
		w.expect(set, ended)
	})

	t.Run("proposed", func(t *testing.T) {
		proposed.Store(true)
		defer proposed.Store(false)
		w := dialWire(t, addr, "options", "-c statement_timeout=2000")
		w.expect(set, `C="40003" M="outcome unknown"`)
		w.expect("SELECT raftable('k', upper('v'))", `C="40003" M="outcome unknown"`)
	})

	t.Run("a pipeline", func(t *testing.T) {
		w := dialWire(t, addr, "options", "-c statement_timeout=2000")
		got := strings.Join(w.run(&script{lines: strings.Split(`> parse "" "SELECT 1"
> bind "" ""
> execute ""
> parse "" "SELECT raftable($1, $2)"
> bind "" "" k v
> execute ""
> parse "" "SELECT 2"
> sync
> query "SELECT raftable('k')"
> wait`, "\n")}), "\n")
		if !strings.Contains(got, "1\n2\nE "+`S="ERROR" `+ended) || !strings.HasSuffix(got, "D \"old\"\nC SELECT 1\nZ I") {
			t.Errorf("got\n%s\nwant a timeout of the set, and then the old value", got)
		}
	})
}

// TestStatementTimeoutEndsPlanning checks that statement_timeout ends a statement that the proxy is still planning, and
// that the session remains usable.
func TestStatementTimeoutEndsPlanning(t *testing.T) {
	need.CIWithRace(t)
	t.Parallel()
	var slow atomic.Bool
	slow.Store(true)
	_, addr, begun, ended := startSlow(t, time.Hour, &slow)
	w := dialWire(t, addr, "options", "-c statement_timeout=2000")
	w.expect(longGet, `C="57014" M="canceling statement due to statement timeout"`)
	<-begun
	<-ended
	w.expect("SELECT raftable('k')", "D NULL")
}

// TestCancelDuringSuccessfulWait checks that a cancel request is not lost if it arrives during a call that succeeds
// anyway. The statement has a linearizable get and then a set. The test's table blocks the get past its timeout, sends
// the cancel request, and then lets the get succeed. The set must fail with 57014, and store nothing.
func TestCancelDuringSuccessfulWait(t *testing.T) {
	t.Parallel()
	pg := sharedPostgres(t)
	table := wiretest.NewTable()
	srv, addr := startProxy(t, Config{Upstream: pg.Addr(), Table: table, Logger: testLogger(t)})
	w := dialWire(t, addr)

	var waits atomic.Int32
	table.Fill(nil, func(ctx context.Context) error {
		if waits.Add(1) > 1 {
			if ctx.Err() == nil {
				return nil
			}
			return &sqlstate.Error{State: "57014", Message: "canceling statement due to user request"}
		}
		<-ctx.Done()
		cancelRequest(t, addr, w.key)
		eventually(t, "the cancel request has arrived", func() (came bool) {
			for _, s := range srv.allSessions() {
				s.Do(func() { came = came || s.handler.wait.cause != nil })
			}
			return came
		})
		return nil
	})

	w.expect("SELECT raftable('k', timeout_ms => 50), raftable('new', 'v')", `C="57014"`)
	w.expect("SELECT raftable('new')", "D NULL")
}
