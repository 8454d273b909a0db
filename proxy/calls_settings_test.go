package proxy

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/raftproxy/raftproxy/internal/postgres/pgwire"
	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/testing/wiretest"
)

// TestScopeOfSettings checks that sets use the value of raftable.timeout that PostgreSQL's scoping rules prescribe,
// after a transaction that changed the setting has ended in various ways. The statements are sent one by one, as a
// pipeline, and as one query string.
func TestScopeOfSettings(t *testing.T) {
	t.Parallel()
	pg := pgtest.New(t, pgtest.Options{Config: []string{"max_prepared_transactions = 2"}})
	table := wiretest.NewTable()
	limits := make(chan time.Duration, 8)
	srv, addr := startProxy(t, Config{Upstream: pg.Addr(), Table: table, Logger: testLogger(t)})
	table.Fill(nil, func(ctx context.Context) error {
		// Record the set's timeout. A batch of several sets has it as the context's deadline. For a single set, it must
		// be read from the waiting session.
		if until, ok := ctx.Deadline(); ok {
			limits <- time.Until(until).Round(time.Hour)
			return nil
		}
		for _, s := range srv.allSessions() {
			s.Do(func() {
				if h := s.handler; h != nil && h.wait.waiting {
					limits <- time.Until(h.wait.waitEnds).Round(time.Hour)
				}
			})
		}
		return nil
	})

	const set = "SELECT raftable('k', 'v')"
	for _, c := range []struct {
		statements []string
		want       []int // the expected timeout of each set call, in hours
	}{
		{[]string{"BEGIN", "SET LOCAL raftable.timeout = '2h'", set, "COMMIT", set}, []int{2, 1}},
		{[]string{"BEGIN", "SET LOCAL raftable.timeout = '2h'", set, "ROLLBACK", set}, []int{2, 1}},
		{[]string{"BEGIN", "SET LOCAL raftable.timeout = '2h'", set, "COMMIT AND CHAIN", set, "COMMIT"}, []int{2, 1}},
		{[]string{"BEGIN", "SET LOCAL raftable.timeout = '2h'", set, "PREPARE TRANSACTION 'p'", set}, []int{2, 1}},
		{[]string{"BEGIN", "SET raftable.timeout = '2h'", set, "PREPARE TRANSACTION 'p'", set}, []int{2, 2}},
		{[]string{"BEGIN", "SET raftable.timeout = '2h'", "ROLLBACK", set}, []int{1}},
		{[]string{"BEGIN", "SAVEPOINT s", "SET LOCAL raftable.timeout = '2h'", set, "ROLLBACK TO s", set, "COMMIT"},
			[]int{2, 1}},
		{[]string{"BEGIN", "SAVEPOINT s", "SET LOCAL raftable.timeout = '2h'", "RELEASE s", set, "COMMIT", set}, []int{2, 1}},
		{[]string{"SET raftable.timeout = '2h'", set, "RESET raftable.timeout", set}, []int{2, 0}},
		{[]string{"BEGIN", "SELECT set_config('raftable.timeout', '2h', true)", set, "COMMIT", set}, []int{2, 1}},
	} {
		for _, way := range []string{"one by one", "pipeline", "query string"} {
			t.Run(way+": "+strings.Join(c.statements, "; "), func(t *testing.T) {
				w := dialWire(t, addr)
				w.expect("SET raftable.timeout = '1h'", "C SET")

				var s script
				for _, text := range c.statements {
					s.lines = append(s.lines, fmt.Sprintf("> parse %q %q", "", text), `> bind "" ""`, `> execute ""`)
					if way == "one by one" {
						s.lines = append(s.lines, "> sync", "> wait")
					}
				}
				switch way {
				case "pipeline":
					s.lines = append(s.lines, "> sync", "> wait")
				case "query string":
					s.lines = []string{"> query " + fmt.Sprintf("%q", strings.Join(c.statements, "; ")), "> wait"}
				}

				for _, line := range w.run(&s) {
					if strings.HasPrefix(line, "E ") {
						t.Errorf("got %s, want no error", line)
					}
				}
				w.expect("SELECT 1", "Z I")

				for i, want := range c.want {
					select {
					case got := <-limits:
						if got != time.Duration(want)*time.Hour {
							t.Errorf("set %d has the timeout %v, want %dh", i, got, want)
						}
					default:
						t.Errorf("%d sets were executed, want %d", i, len(c.want))
					}
				}

				admin := dialWire(t, pg.Addr())
				for strings.Contains(admin.ask("SELECT count(*) FROM pg_prepared_xacts"), `D "1"`) {
					admin.expect("ROLLBACK PREPARED 'p'", "C ROLLBACK")
				}
			})
		}
	}
}

// TestDefaultTimeoutOfLocks checks that a role's default of raftable.timeout applies to a lock that is the first call
// of its session. The lock is busy, and the node's own timeout is longer than the test's deadline.
func TestDefaultTimeoutOfLocks(t *testing.T) {
	t.Parallel()
	pg := pgtest.New(t, pgtest.Options{})
	_, addr := startProxy(t, Config{Upstream: pg.Addr(), Table: wiretest.NewTable(), SetTimeout: time.Hour})
	holder := dialWire(t, addr)
	holder.succeed(query("ALTER ROLE CURRENT_USER SET raftable.timeout = '1ms'"))
	holder.succeed(query("BEGIN; SELECT raftable_lock('m')"))

	const prepare = "PREPARE p AS SELECT raftable_lock(coalesce($1, 'm'))"
	for _, statements := range [][]string{
		{"SELECT raftable_lock('m')"},
		{"SELECT raftable_lock('m', NULL)"},
		{"SELECT raftable_lock(lower('M')) FROM generate_series(1, 2)"},
		{"COPY (SELECT raftable_lock('m')) TO STDOUT"},
		{prepare, "EXECUTE p('m')"},
		{prepare, "EXECUTE p(raftable('k', timeout_ms => 60000))"},
	} {
		last := len(statements) - 1
		inBlock := append([]string{"BEGIN"}, statements...)
		before := asString(inBlock[:last+1]...).messages
		for way, requests := range map[string][][]byte{
			"simple":       {before, query(statements[last])},
			"query string": {asString(inBlock...).messages},
			"unnamed":      {before, asPipeline(statements[last]).messages},
			"pipeline":     {asPipeline(inBlock...).messages},
			"named": {
				before, join(pgwire.NewParse("s", statements[last]), syncMessage),
				join(bindTo("", "s"), executeOf(""), syncMessage),
			},
			"named portal": {
				before, join(pgwire.NewParse("", statements[last]), bindTo("c", ""), syncMessage),
				join(executeOf("c"), syncMessage),
			},
		} {
			w := dialWire(t, addr)
			var said []string
			for _, request := range requests {
				said = append(said, w.request(request)...)
			}
			if !strings.Contains(strings.Join(said, "\n"), "55P03") {
				t.Errorf("%s, %s: got %q, want 55P03", statements[last], way, said)
			}
			w.c.Close()
		}
	}
}

// TestSetConfig checks that set_config('raftable.consistency', 'linearizable', true) affects only the later gets of its
// transaction. It counts the gets that ask the leader.
func TestSetConfig(t *testing.T) {
	t.Parallel()
	table := wiretest.NewTable()
	var barriers atomic.Int64
	table.Block = func(context.Context) error {
		barriers.Add(1)
		return nil
	}
	_, addr := startProxy(t, Config{Upstream: sharedPostgres(t).Addr(), Table: table})

	const (
		get = "SELECT raftable('k')"
		set = "SELECT set_config($$raftable.consistency$$, 'linearizable', true)"
	)
	statements := map[string]string{"get": get, "set": set, "both": set + ", raftable('k')"}
	batch := func(names ...string) (b []byte) {
		for _, name := range names {
			b = join(b, bindTo("", name), executeOf(""))
		}
		return join(b, syncMessage)
	}

	for name, c := range map[string]struct {
		prepared []string
		requests [][]byte
		want     int64
	}{
		"query string": {nil, [][]byte{query("BEGIN; " + set + "; " + get + "; COMMIT; " + get)}, 1},
		"pipeline":     {nil, [][]byte{asPipeline(get, set, get).messages, query(get)}, 1},
		"prepared": {[]string{"set"},
			[][]byte{query("BEGIN"), query(get), batch("set"), query(get), query("COMMIT"), query(get)}, 1},
		"batch":               {[]string{"set", "get"}, [][]byte{batch("get", "set", "get"), batch("get")}, 1},
		"beside a get":        {[]string{"both", "get"}, [][]byte{batch("both", "get"), batch("get")}, 1},
		"in a repeated batch": {[]string{"both"}, [][]byte{batch("both", "both", "both")}, 2},
	} {
		w := dialWire(t, addr)
		for _, name := range c.prepared {
			w.succeed(join(pgwire.NewParse(name, statements[name]), syncMessage))
		}
		for round := range 2 {
			barriers.Store(0)
			for _, request := range c.requests {
				w.succeed(request)
			}
			if got := barriers.Load(); got != c.want {
				t.Errorf("%s, round %d: %d gets are linearizable, want %d", name, round, got, c.want)
			}
		}
	}
}

// TestReadAfterRowLock checks that a linearizable get reads the table only after the earlier statements of its batch
// have run. The first statement waits for a row lock, and the get must see a key that was set during that wait.
func TestReadAfterRowLock(t *testing.T) {
	t.Parallel()
	pg, table := pgtest.New(t, pgtest.Options{}), wiretest.NewTable()
	_, addr := startProxy(t, Config{Upstream: pg.Addr(), Table: table})
	holder := dialWire(t, pg.Addr())
	holder.succeed(query("CREATE TABLE jobs AS SELECT 'eu' AS region"))

	for consistency, get := range map[string]string{
		"linearizable": "SELECT raftable('step')",
		"local":        "SELECT raftable('step', timeout_ms => 60000)",
	} {
		table.Fill(map[string]string{"region": "eu", "step": "1"}, nil)
		w := dialWire(t, addr, "raftable.consistency", consistency)
		w.succeed(join(pgwire.NewParse("get", get),
			pgwire.NewParse("lock", "SELECT FROM jobs WHERE region = raftable('region') FOR UPDATE"), syncMessage))

		holder.succeed(query("BEGIN; SELECT FROM jobs FOR UPDATE"))
		w.send(join(bindTo("", "lock"), executeOf(""), bindTo("", "get"), executeOf(""), syncMessage))
		eventually(t, "the batch waits for the lock", func() bool {
			return strings.Contains(holder.ask("SELECT count(*) FROM pg_locks WHERE NOT granted"), `D "1"`)
		})
		table.Put("step", "2")
		holder.succeed(query("COMMIT"))

		if said := w.request(nil); !slices.Contains(said, `D "2"`) {
			t.Errorf("%s: the batch returns %q, want the value 2", get, said)
		}
	}
}
