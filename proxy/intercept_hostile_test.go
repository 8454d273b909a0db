package proxy

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"runtime"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/sqlstate"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/wiretest"
)

// interceptOf returns a statement with n rows. Each row has a call that sets a key, and a long text. PostgreSQL
// computes the call's arguments, and the proxy intercepts each result row to perform the write.
func interceptOf(n int) string {
	return fmt.Sprintf(
		"SELECT raftable('k' || to_char(n, 'FM0000000'), n::text), repeat('x', 1000) FROM generate_series(0, %d) n", n-1)
}

// prefixOf returns the number n of keys in the table. It fails the test unless these are exactly the keys that rows 0
// to n-1 of a statement from interceptOf set.
func prefixOf(t *testing.T, table *wiretest.Table) (n int) {
	t.Helper()
	rows := table.Rows()
	for i := range len(rows) {
		if key := fmt.Sprintf("k%07d", i); rows[key] != itoa(i) {
			t.Fatalf("of %d keys, %s has %q: these are not the first rows", len(rows), key, rows[key])
		}
	}
	return len(rows)
}

// blockAt lets the table's first n writes pass, and blocks all later ones until their context ends or release is
// called. The waiting channel receives a value when a write begins to block.
func blockAt(
	table *wiretest.Table, n int64, then func(ctx context.Context) error,
) (waiting chan struct{}, release func()) {
	waiting = make(chan struct{})
	open := make(chan struct{})
	var sets atomic.Int64

	table.Block = func(ctx context.Context) error {
		if sets.Add(1) <= n {
			return nil
		}

		select {
		case <-open:
			return nil
		default:
		}
		select {
		case waiting <- struct{}{}:
		case <-open:
			return nil
		}
		select {
		case <-open:
			return nil
		case <-ctx.Done():
			return then(ctx)
		}
	}
	return waiting, func() { close(open) }
}

// TestInterceptCanceled cancels a statement whose rows set keys, while the write for one row is blocked. The client
// must receive the earlier rows, and then an error that says how many rows have taken effect.
func TestInterceptCanceled(t *testing.T) {
	t.Parallel()
	pg := sharedPostgres(t)
	for _, c := range []struct{ code, detail string }{
		{"57014", `D="The writes in the first 700 rows have taken effect. The others have not."`},
		{"40003",
			`D="The writes in the first 700 rows have taken effect. ` +
				`The others may have been applied, or may be applied later."`},
	} {
		t.Run(c.code, func(t *testing.T) {
			table := wiretest.NewTable()
			waiting, _ := blockAt(table, 700, func(ctx context.Context) error {
				if !errors.Is(context.Cause(ctx), errCanceled) {
					return &sqlstate.Error{State: "55000", Message: "no leader"}
				}
				return &sqlstate.Error{State: c.code, Message: "canceling statement due to user request"}
			})
			_, addr := startProxy(t, Config{Upstream: pg.Addr(), Table: table, Logger: testLogger(t), SetTimeout: time.Minute})
			w := dialWire(t, addr)

			w.send(query(interceptOf(2000)))
			<-waiting
			cancelRequest(t, addr, w.key)
			got := w.run(&script{lines: []string{"> wait 703"}})

			last := strings.Join(got[len(got)-2:], "\n")
			if !strings.Contains(last, `C="`+c.code+`"`) || !strings.Contains(last, c.detail) ||
				!strings.HasSuffix(last, "Z I") {
				t.Errorf("the last messages are\n%s\nwant %s with %s, and Z I", last, c.code, c.detail)
			}
			if n := strings.Count(strings.Join(got, "\n"), "\nD "); n != 700 {
				t.Errorf("the client got %d rows, want 700", n)
			}
			if n := prefixOf(t, table); n != 700 {
				t.Errorf("%d keys were set, want 700", n)
			}
			w.expect("SELECT raftable('k0000007')", `D "7"`)
		})
	}
}

// TestInterceptCanceledAtTheServer cancels a statement whose rows set keys, while PostgreSQL is computing one of the
// rows. The statement must fail with 57014, and neither that row nor a later one may set its key.
func TestInterceptCanceledAtTheServer(t *testing.T) {
	t.Parallel()
	pg := pgtest.New(t, pgtest.Options{})
	table := wiretest.NewTable()
	_, addr := startProxy(t, Config{Upstream: pg.Addr(), Table: table, Logger: testLogger(t)})
	control := dialWire(t, pg.Addr())
	for _, what := range []string{"rows that are not held", "rows that are held"} {
		t.Run(what, func(t *testing.T) {
			table.Fill(nil, nil)
			w := dialWire(t, addr)
			text := "SELECT raftable('k' || to_char(n, 'FM0000000'), n::text), pg_sleep(CASE WHEN n = 20 THEN 1000 " +
				"ELSE 0 END) FROM generate_series(0, 30) n"
			if what != "rows that are not held" {
				w.expect("CREATE TEMP TABLE c (n int)", "C CREATE TABLE")
				text = "INSERT INTO c SELECT n FROM generate_series(0, 30) n RETURNING raftable('k' || to_char(n, 'FM0000000'), " +
					"n::text), pg_sleep(CASE WHEN n = 20 THEN 1000 ELSE 0 END)"
			}

			w.send(query(text))
			eventually(t, "the statement sleeps", func() bool {
				return strings.Contains(control.ask("SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'"), `D "1"`)
			})
			cancelRequest(t, addr, w.key)

			got := strings.Join(w.run(&script{lines: []string{"> query \"SELECT 1\"", "> wait"}}), "\n")
			got += strings.Join(w.run(&script{lines: []string{"> query \"SELECT 2\"", "> wait"}}), "\n")
			if !strings.Contains(got, `C="57014"`) {
				t.Errorf("the canceled statement returns\n%s\nwant 57014", got)
			}
			if n := prefixOf(t, table); n > 20 {
				t.Errorf("%d keys were set, want at most 20", n)
			}
		})
	}
}

// TestInterceptDrained begins a graceful shutdown during a statement whose rows set keys, while the write for one row
// is blocked. When the write continues, the statement must finish with all its rows and keys. The session then ends
// with 57P01.
func TestInterceptDrained(t *testing.T) {
	t.Parallel()
	pg := sharedPostgres(t)
	table := wiretest.NewTable()
	waiting, release := blockAt(table, 700, func(ctx context.Context) error { return ctx.Err() })
	srv, addr := startProxy(t, Config{Upstream: pg.Addr(), Table: table, Logger: testLogger(t), SetTimeout: time.Minute})
	w := dialWire(t, addr)

	w.send(query(interceptOf(2000)))
	<-waiting
	s := srv.onlySession(t)

	ctx, cancel := context.WithTimeout(context.Background(), wireTimeout)
	defer cancel()
	done := make(chan error, 1)
	go func() { done <- srv.Shutdown(ctx) }()
	eventually(t, "the session is draining", func() bool { return s.is(func() bool { return s.draining }) })
	release()

	got := w.run(&script{lines: []string{"> wait 2005"}})
	if n := strings.Count(strings.Join(got, "\n"), "\nD "); n != 2000 {
		t.Errorf("the client got %d rows, want 2000", n)
	}
	last := strings.Join(got[max(0, len(got)-4):], "\n")
	if !strings.Contains(last, "C SELECT 2000\nZ I\n") || !strings.Contains(last, `C="57P01"`) {
		t.Errorf("the last messages are\n%s\nwant the end of the statement, and then 57P01", last)
	}

	if err := <-done; err != nil {
		t.Errorf("Shutdown: %v", err)
	}
	if n := prefixOf(t, table); n != 2000 {
		t.Errorf("%d keys were set, want 2000", n)
	}
}

// TestInterceptCutOff calls Shutdown during a statement whose rows set keys, while the write for one row stays blocked.
// Shutdown must end the session when its deadline passes, and no further key may be set.
func TestInterceptCutOff(t *testing.T) {
	t.Parallel()
	pg := sharedPostgres(t)
	table := wiretest.NewTable()
	waiting, _ := blockAt(table, 600, func(context.Context) error {
		return &sqlstate.Error{State: "57014", Message: "ended"}
	})
	srv, addr := startProxy(t, Config{Upstream: pg.Addr(), Table: table, Logger: testLogger(t), SetTimeout: time.Hour})
	w := dialWire(t, addr)

	w.send(query(interceptOf(2000)))
	<-waiting
	ctx, cancel := context.WithTimeout(context.Background(), 50*time.Millisecond)
	defer cancel()
	done := make(chan struct{})
	go func() { defer close(done); _ = srv.Shutdown(ctx) }()
	select {
	case <-done:
	case <-time.After(wireTimeout):
		t.Fatal("Shutdown hangs")
	}

	eventually(t, "the session ends", func() bool { return srv.Sessions() == 0 })
	if n := prefixOf(t, table); n != 600 {
		t.Errorf("%d keys were set, want 600", n)
	}
}

// TestInterceptServerDies kills PostgreSQL during a statement whose rows set keys. The session must end, and each row
// that the client has received must have set its key.
func TestInterceptServerDies(t *testing.T) {
	need.CI(t)
	t.Parallel()
	pg := pgtest.New(t, pgtest.Options{})
	table := wiretest.NewTable()
	waiting, release := blockAt(table, 3000, func(ctx context.Context) error { return ctx.Err() })
	srv, addr := startProxy(t, Config{Upstream: pg.Addr(), Table: table, Logger: testLogger(t), SetTimeout: time.Minute})
	w := dialWire(t, addr)

	w.send(query(interceptOf(1_000_000)))
	<-waiting
	if err := pg.Kill(); err != nil {
		t.Fatal(err)
	}
	release()

	rows := 0
	for {
		typ, body, err := w.read()
		if err != nil {
			if errorKind(err) != "connection closed" {
				t.Error(err)
			}
			break
		}
		switch typ {
		case 'D':
			rows++
		case 'T':
		case 'E':
			if line := transcribe(typ, body); !strings.Contains(line, `C="57P0`) {
				t.Errorf("the client got %s, want an error about the end of the server", line)
			}
		default:
			t.Fatalf("the client got %s, want only rows and an error", transcribe(typ, body))
		}
	}

	eventually(t, "the session ends", func() bool { return srv.Sessions() == 0 })
	if n := prefixOf(t, table); n < rows || n < 3000 || n >= 1_000_000 {
		t.Errorf("the client got %d rows, and %d keys were set; want a key for each row, 3000 to 999999", rows, n)
	}
}

// TestInterceptClientNeverReads runs a statement with a million rows that set keys, for a client that reads nothing.
// Only that client's backend may block. The proxy must not keep setting the keys of further rows once its buffers are
// full.
func TestInterceptClientNeverReads(t *testing.T) {
	pg := pgtest.New(t, pgtest.Options{})
	table := wiretest.NewTable()
	srv, addr := startProxy(t, Config{Upstream: pg.Socket(), Table: table, Logger: testLogger(t)})
	other, control := dialWire(t, addr), dialWire(t, pg.Addr())
	stuck := func() bool {
		return strings.Contains(control.ask("SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'ClientWrite'"),
			`D "1"`)
	}

	w := dialWire(t, addr)
	h := watchLiveHeap(t)
	w.send(query(interceptOf(1_000_000)))
	// Wait until a key is set and the backend is blocked. A blocked backend alone is not enough, because it may block
	// briefly before the proxy has set any key.
	eventually(t, "the server waits for its client", func() bool {
		return table.Length([]byte("k0000001")) > 0 && stuck()
	})

	for range 50 {
		other.expect("SELECT raftable('k0000001')", `D "1"`)
		other.expect("SELECT repeat('y', 100000)", "D ")
	}
	eventually(t, "the server still waits", stuck)
	h.check()
	if n := prefixOf(t, table); n == 0 || n > 100_000 {
		t.Errorf("%d keys were set, want 1 to 100000", n)
	}

	w.c.Close()
	eventually(t, "its session ends", func() bool { return srv.Sessions() == 1 })
	eventually(t, "its server session ends", func() bool {
		return strings.Contains(control.ask("SELECT count(*) FROM pg_stat_activity WHERE query LIKE 'SELECT ARRAY%'"),
			`D "0"`)
	})
	prefixOf(t, table)
}

// manyCalls returns a statement of the given size with calls for the keys k0, k1 and so on.
func manyCalls(calls, size int) string {
	var b strings.Builder
	b.WriteString("SELECT count(*) FROM (VALUES ('0')")
	for i := range calls {
		fmt.Fprintf(&b, ", (raftable('k%d'))", i)
	}
	b.WriteString(") v(x) WHERE x IS NOT NULL /*")
	return b.String() + strings.Repeat("y", size-b.Len()-2) + "*/"
}

// TestLargestStatementWithManyCalls checks that the proxy allocates at most 512 MiB for a statement of 16 MiB, the
// largest size that it inspects. The sum of all allocations limits the peak, whenever the garbage collector runs. The
// test tries statements with 10,000 and 20,000 gets, all for different keys.
func TestLargestStatementWithManyCalls(t *testing.T) {
	need.CI(t)
	extendTimeout(t)
	for _, calls := range []int{10_000, 20_000} {
		s, said := modelSession(t)
		largest := query(manyCalls(calls, 16<<20-100))
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		feedAll(t, s, largest, query(textGet))
		runtime.ReadMemStats(&after)

		if got := types(said.Bytes()); strings.Contains(got, "E") || !strings.HasSuffix(got, "CZI TDCZI ") {
			t.Errorf("%d calls: got the responses %q, want two results and no error", calls, got)
		}
		if allocated := after.TotalAlloc - before.TotalAlloc; allocated > 512<<20 {
			t.Errorf("%d calls: allocated %d MiB, want at most 512", calls, allocated>>20)
		}
	}
}

// TestManyCallsPostgres checks that PostgreSQL returns the right result for rewritten statements with thousands of
// calls.
func TestManyCallsPostgres(t *testing.T) {
	need.CI(t)
	t.Parallel()
	pg := sharedPostgres(t)
	table := wiretest.NewTable()
	_, addr := startProxy(t, Config{Upstream: pg.Socket(), Table: table, Logger: testLogger(t)})
	for i := range 100 {
		table.Put("k"+itoa(i), itoa(i))
	}

	w := dialWire(t, addr)
	for _, calls := range []int{1000, 11_000} {
		w.deadline()
		w.send(query(manyCalls(calls, 2<<20)))
		w.ready = 1
		got := strings.Join(w.run(&script{lines: []string{"> wait"}}), "\n")
		if !strings.Contains(got, `D "101"`) {
			t.Errorf("%d calls: got %s, want the count 101", calls, got)
		}
	}
	w.expect("SELECT raftable('k1')", `D "1"`)
}

// TestTooManyValues checks that a statement fails with 54000 if it uses the maximum number of parameters, so that none
// is left for the value of its call.
func TestTooManyValues(t *testing.T) {
	s, said := modelSession(t)
	text := "SELECT raftable($1), $" + itoa(maxValues) + "::text"
	feedAll(t, s, message(t, []string{"parse", "", text}), syncMessage)
	if got := types(said.Bytes()); got != "EZI " || !bytes.Contains(said.Bytes(), []byte("C54000\x00")) {
		t.Errorf("got the responses %q, want the error 54000", said.Bytes())
	}

	said.Reset()
	feedAll(t, s, query(textGet))
	if got := types(said.Bytes()); got != "TDCZI " {
		t.Errorf("the next query returns %q, want TDCZI", got)
	}
}

// TestWholeTable checks that statements that need the whole table work with 100,000 keys, and fail with 54000 if the
// table is too large to send to PostgreSQL.
func TestWholeTable(t *testing.T) {
	need.CI(t)
	extendTimeout(t)
	pg := sharedPostgres(t)
	table := wiretest.NewTable()
	_, addr := startProxy(t, Config{Upstream: pg.Socket(), Table: table, Logger: testLogger(t)})
	w := dialWire(t, addr)

	for i := range 100_000 {
		table.Put(fmt.Sprintf("k%06d", i), itoa(i))
	}

	w.expect("SELECT count(*), sum(value::int), min(key), max(key) FROM raftable()",
		`D "100000" "4999950000" "k000000" "k099999"`)
	w.expect("SELECT key FROM raftable() WHERE value = '77777'", `D "k077777"`)
	w.expect("SELECT sum(raftable('k' || to_char(n, 'FM000000'))::int) FROM generate_series(0, 99999) n", `D "4999950000"`)
	w.expect("SELECT a.value FROM raftable() a JOIN raftable() b USING (key) ORDER BY 1 DESC LIMIT 1", `D "99999"`)

	// Now make the table too large to send to PostgreSQL.
	table.Fill(nil, nil)
	for i := range 65 {
		table.Put(itoa(i), strings.Repeat("x", 1<<20))
	}

	for _, text := range []string{
		"SELECT count(value) FROM raftable()",
		"SELECT raftable(n::text) FROM generate_series(1, 3) n WHERE raftable(n::text) IS NOT NULL",
		"SELECT 1; SELECT count(value) FROM raftable()",
		"COPY (SELECT * FROM raftable()) TO STDOUT",
	} {
		w.expect(text, `C="54000"`)
		w.expect("SELECT length(raftable('7'))", `D "1048576"`)
	}

	lines := []string{
		`> parse "" "SELECT count(value) FROM raftable()"`, `> bind "" ""`, `> execute ""`,
		`> parse "" "SELECT 7"`, "> sync", "> wait",
	}
	got := strings.Join(w.run(&script{lines: lines}), "\n")
	if !strings.Contains(got, `C="54000"`) || !strings.HasSuffix(got, "\nZ I") || strings.Count(got, "\n") != 2 {
		t.Errorf("the extended protocol returns\n%s\nwant three messages that end with 54000 and Z I", got)
	}

	w.expect("BEGIN", "Z T")
	w.expect("SELECT count(value) FROM raftable()", "Z E")
	w.expect("ROLLBACK", "Z I")
	w.expect("SELECT length(raftable('7'))", `D "1048576"`)
	w.expect("SELECT sum(length(value)) FROM (SELECT raftable('7') AS value) s", `D "1048576"`)
}
