package proxy

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/raftproxy/raftproxy/internal/change"
	"github.com/raftproxy/raftproxy/internal/picture"
	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/sqlstate"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/wiretest"
)

// commandTable records the keys of each call that changes the table.
type commandTable struct {
	*wiretest.Table
	mu    sync.Mutex
	calls [][]string
}

func (c *commandTable) record(changes []change.Change) {
	var keys []string
	for i := range changes {
		keys = append(keys, string(changes[i].Key))
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.calls = append(c.calls, keys)
}

// take returns the recorded calls and clears the record.
func (c *commandTable) take() (calls [][]string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	calls = c.calls
	c.calls = nil
	return calls
}

func (c *commandTable) Set(ctx context.Context, key, value []byte) error {
	c.record([]change.Change{{Key: key}})
	return c.Table.Set(ctx, key, value)
}

func (c *commandTable) ChangeAll(ctx context.Context, changes []change.Change) ([]change.Result, error) {
	c.record(changes)
	return c.Table.ChangeAll(ctx, changes)
}

// TestStatementIsOneCommand checks that the sets of a statement share one Raft command, up to the size limits, in both
// protocols. The sets before an error must still take effect.
func TestStatementIsOneCommand(t *testing.T) {
	t.Parallel()
	table := &commandTable{Table: wiretest.NewTable()}
	_, addr := startProxy(t, Config{Upstream: pgtest.New(t, pgtest.Options{}).Addr(), Table: table})
	w := dialWire(t, addr)
	w.expect(`CREATE TABLE t (n int); CREATE FUNCTION noisy(n int) RETURNS text LANGUAGE plpgsql AS
	'BEGIN RAISE NOTICE ''row''; PERFORM set_config(''application_name'', n::text, false); RETURN n; END'`, "CREATE")

	const rows = "SELECT raftable('k' || g, "
	const sparse = "SELECT CASE WHEN g % 1000 = 1 THEN raftable('k' || g, 'v') END FROM generate_series(1, "
	const wide = rows + `repeat('"', 99)), repeat('y', 299) FROM generate_series(1, 10000) g` // near all 3 size limits

	for _, c := range []struct {
		text, want  string
		calls, keys int
	}{
		{"SELECT raftable('a', '1'), raftable('b', '2', 5000), raftable('c', '3')", "SELECT 1", 1, 3},
		{"SELECT raftable('a', '1'), raftable('x'), raftable('b', '2'), raftable()", "SELECT 0", 1, 2},
		{"SELECT 1, raftable('a', '1'), raftable('b', '2', 5000)", "SELECT 1", 1, 2},
		{rows + "repeat('\"', 340000)) FROM generate_series(1, 3) g", "SELECT 3", 1, 3},
		{"COPY (" + rows + "repeat('x', 340000)) FROM generate_series(1, 3) g) TO STDOUT", "COPY 3", 1, 3},
		{"COPY (" + rows + "repeat('x', 99)) FROM generate_series(1, 10000) g) TO STDOUT", "COPY 10000", 1, 10000},
		{rows + "noisy(g)) FROM generate_series(1, 3) g", "SELECT 3", 1, 3},
		{rows + "repeat('\"', 99)) FROM generate_series(1, 10000) g", "SELECT 10000", 1, 10000},
		{"SELECT CASE WHEN g % 5000 = 0 THEN raftable('k' || g, 'v') END FROM generate_series(1, 20000) g",
			"SELECT 20000", 1, 4},
		{sparse + "285000) g", "SELECT 285000", 1, 285},
		{"COPY (" + sparse + "100000) g) TO STDOUT (FORMAT csv, HEADER)", "COPY 100000", 1, 100},
		{wide, "SELECT 10000", 1, 10000},
		{"COPY (" + wide + ") TO STDOUT", "COPY 10000", 1, 10000},
		{"COPY (" + wide + ") TO STDOUT (FORMAT binary)", "COPY 10000", 1, 10000},
		{rows + "'v'), repeat('y', 100000) FROM generate_series(1, 50) g", "SELECT 50", 2, 50},
		{rows + "noisy(g)) FROM generate_series(1, 1100) g", "SELECT 1100", 1, 1100},
		{"SELECT raftable('k' || nullif(g, 1500), 'v') FROM generate_series(1, 2000) g", "first 1499 rows", 1, 1499},
		{"INSERT INTO t SELECT generate_series(1, 2000) RETURNING raftable('k' || n, repeat('x', 400))",
			"INSERT 0 2000", 1, 2000},
		{rows + "repeat('x', 100000)) FROM generate_series(1, 100) g", "SELECT 100", 5, 100},
		{"SELECT raftable('a', '1'), raftable(NULL, '2'), raftable('c', '3')", "Earlier writes in the first row have", 1, 1},
		{"SELECT raftable('a', '1'), raftable('" + strings.Repeat("k", 513) + "', '2'), raftable('c', '3')",
			"Earlier writes in the first row have", 1, 1},
		{rows + "repeat('x', 9000 / (3 - g))) FROM generate_series(1, 3) g", "22012", 1, 2},
	} {
		for _, messages := range [][]string{
			{"query " + quote(c.text)},
			{`parse "" ` + quote(c.text), `bind "" ""`, `execute ""`, "sync"},
		} {
			table.Fill(nil, nil)
			w.deadline()
			w.send(encodeLines(t, messages...))
			said := strings.Join(w.begin(), "\n")

			calls, keys := len(table.take()), len(table.Rows())
			if calls != c.calls || keys != c.keys || !strings.Contains(said, c.want) {
				t.Errorf("%.120s: %d calls and %d keys, want %d and %d, and %q in\n%s",
					messages[0], calls, keys, c.calls, c.keys, c.want, said[max(0, len(said)-400):])
			}
		}
	}

	// Each fetch from a cursor gets its own Raft command.
	w.expect("BEGIN; DECLARE c CURSOR FOR "+
		rows+"'v') FROM generate_series(1, 9) g; FETCH 2 FROM c; FETCH 3 FROM c; COMMIT", "Z I")
	if diff := cmp.Diff([][]string{{"k1", "k2"}, {"k3", "k4", "k5"}}, table.take()); diff != "" {
		t.Errorf("each fetch must be a change (-want +got):\n%s", diff)
	}

	// A statement times out while it computes its third row. The keys that its first two rows have set must remain.
	table.Fill(nil, nil)
	w.expect("SET statement_timeout = '1s'", "C SET")
	w.expect(rows+"repeat('x', 9000)), pg_sleep(CASE g WHEN 3 THEN 600 ELSE 0 END) FROM generate_series(1, 3) g", "57014")
	if keys := len(table.Rows()); keys != 2 {
		t.Errorf("%d keys remain after a statement timeout, want 2", keys)
	}
}

// changingTable changes all its keys after each read.
type changingTable struct {
	*wiretest.Table
	version atomic.Int64
}

func (c *changingTable) change() {
	v := "v" + itoa(int(c.version.Add(1)))
	c.Fill(map[string]string{"a": v, "b": v}, nil)
}

func (c *changingTable) Get(dst, key []byte) ([]byte, bool, error) {
	defer c.change()
	return c.Table.Get(dst, key)
}

func (c *changingTable) Picture() (picture.Picture, error) {
	defer c.change()
	return c.Table.Picture()
}

func TestStatementSeesOneMoment(t *testing.T) {
	t.Parallel()
	table := &changingTable{Table: wiretest.NewTable()}
	_, addr := startProxy(t, Config{Upstream: sharedPostgres(t).Addr(), Table: table})
	w := dialWire(t, addr)

	for _, text := range []string{
		"SELECT raftable('a'), raftable('b')",
		"SELECT raftable('a', timeout_ms => 5000), raftable()",
		"SELECT raftable('a') || raftable('b')",
		"SELECT raftable('a'), value FROM raftable()",
		"SELECT raftable('a'), raftable(k) FROM unnest('{a,b}'::text[]) k",
	} {
		table.change()
		next := "v" + itoa(int(table.version.Load())+1)
		if got := w.ask(text); strings.Contains(got, next) || !strings.Contains(got, "SELECT") {
			t.Errorf("%s returns\n%s\nwant a result without the later version %s", text, got, next)
		}
	}
}

// TestPipelineIsOneCommand checks that the proxy combines 100 pipelined sets into one Raft command, if they arrive
// in one read. The test sends the sets in the message sequences of several drivers.
func TestPipelineIsOneCommand(t *testing.T) {
	t.Parallel()
	table := &commandTable{Table: wiretest.NewTable()}
	_, addr := startUnixProxy(t, Config{Upstream: sharedPostgres(t).Addr(), Table: table})

	const set = `"SELECT raftable($1, $2)"`
	run := func(sql string) []string { return []string{`parse "" "` + sql + `"`, `bind "" ""`, `execute ""`} }
	sets := func(each ...string) (lines []string) {
		for i := range 100 {
			for _, l := range each {
				lines = append(lines, strings.ReplaceAll(l, "#", itoa(i)))
			}
		}
		return lines
	}
	unnamed := sets(`parse "" `+set, `bind "" "" k# v`, `describe P ""`, `execute ""`)
	named := sets(`bind "" "s" k# v`, `execute "" 1`)

	for name, lines := range map[string][]string{
		"unnamed":           append(slices.Clone(unnamed), "sync"),
		"prepared":          slices.Concat([]string{`parse "s" ` + set}, named, []string{"sync"}),
		"in a transaction":  slices.Concat(run("BEGIN"), unnamed, run("COMMIT"), []string{"sync"}),
		"with Flush":        append(sets(`parse "" `+set, `bind "" "" k# v`, `execute ""`, "flush"), "sync"),
		"a Sync after each": sets(`parse "" `+set, `bind "" "" k# v`, `execute ""`, "sync"),
		"one query string":  {"query " + quote(strings.Join(sets("SELECT raftable('k#', 'v')"), "; "))},
	} {
		table.Fill(nil, nil)
		said := strings.Join(sayAll(t, addr, nil, append(lines, "terminate")), "\n")
		calls, rows := len(table.take()), strings.Count(said, `D ""`)
		if calls != 1 || rows != 100 || len(table.Rows()) != 100 || strings.Contains(said, "\nE ") {
			t.Errorf("%s: %d calls, %d rows and %d keys, want 1 call and 100 of each in\n%.500s",
				name, calls, rows, len(table.Rows()), said)
		}
	}
}

// TestPipelineWithUnknownOutcome checks that the proxy does not retry pipelined sets whose outcome is unknown, because
// they may still be applied. Each set fails with 40003.
func TestPipelineWithUnknownOutcome(t *testing.T) {
	t.Parallel()
	table := &commandTable{Table: wiretest.NewTable()}
	table.Block = func(context.Context) error {
		return &sqlstate.Error{State: sqlstate.StatementCompletionUnknown, Message: "unknown"}
	}
	_, addr := startProxy(t, Config{Upstream: sharedPostgres(t).Addr(), Table: table})

	var lines []string
	for _, key := range []string{"a", "b", "c"} {
		lines = append(lines, `parse "" "SELECT raftable($1, 'v')"`, `bind "" "" `+key, `execute ""`, "sync")
	}

	said := strings.Join(sayAll(t, addr, nil, append(lines, "terminate")), "\n")
	sent := slices.Concat(table.take()...)
	if strings.Count(said, `C="40003"`) != 3 || !slices.Equal(sent, []string{"a", "b", "c"}) {
		t.Errorf("the table got %q, want each key once, and three errors in\n%s", sent, said)
	}
}

// newPipeline returns the script lines of a client that sends many sets, some of which fail, among other statements.
func newPipeline(r *rand.Rand) []string {
	pick := func(list ...string) string { return list[r.IntN(len(list))] }
	lines := []string{
		`parse "set" "SELECT raftable($1, $2)"`,
		`parse "two" "SELECT raftable('t', $2), raftable($1, $2, 900000)"`,
		"sync",
	}
	for i := range 2 + r.IntN(25) {
		key, value := pick("a", "b", "c", "d", "e", "é"), pick(itoa(i), itoa(i), itoa(i), "-null")
		if r.IntN(12) == 0 {
			key = pick("-null", strings.Repeat("k", 513), "a b", `"\xff"`)
		}

		switch n := r.IntN(20); {
		case n < 5:
			lines = append(lines, `parse "" "SELECT raftable($1, $2)"`, fmt.Sprintf(`bind "" "" %s %s`, key, value))
		case n < 14:
			lines = append(lines, fmt.Sprintf(`bind "" %q %s %s`, pick("set", "set", "set", "two", ""), key, value))
		case n < 16:
			lines = append(lines, `parse "" "SELECT raftable('a'), raftable('b')"`, `bind "" ""`)
		case n < 19:
			lines = append(lines, `parse "" `+quote(pick("BEGIN", "BEGIN", "COMMIT", "ROLLBACK", "SELECT 1", "SELECT 1/0",
				"SET client_encoding = LATIN1")), `bind "" ""`)
		default:
			lines = append(lines, "sync", "query "+
				quote("SELECT raftable('a', 'q'); SELECT raftable("+pick("'b'", "NULL")+", 'q'); SELECT raftable('c', 'q')"))
			continue
		}

		lines = append(lines,
			strings.Split(pick(`execute ""`, `execute ""`, `execute "" 1`, "describe P \"\"\nexecute \"\""), "\n")...)
		if r.IntN(4) == 0 {
			lines = append(lines, pick("sync", "sync", "sync", "flush", `execute ""`, `close P ""`, `describe S ""`))
		}
	}
	return append(lines, "sync", "terminate")
}

// TestPipelines checks that random pipelines produce the same responses and keys with the fast path as without it, when
// the server runs each statement separately.
func TestPipelines(t *testing.T) {
	need.CIWithRace(t)
	t.Parallel()
	n := 600
	if need.BelowCI(t) {
		n = 100
	}
	if *faultRuns > 0 {
		n = *faultRuns
	}
	seed := need.Seed(t)

	pg := pgtest.New(t, pgtest.Options{Config: []string{"log_min_messages = panic"}})
	slow, fast := wiretest.NewTable(), wiretest.NewTable()
	_, slowAddr := startProxy(t, Config{Upstream: pg.Socket(), Table: slow, NoShortcut: true})
	_, fastAddr := startProxy(t, Config{Upstream: pg.Socket(), Table: fast})

	// Compare only the SQLSTATEs of errors, because PostgreSQL finds an invalid argument earlier than the table does,
	// and adds its own context.
	outline := func(said []string) (lines []string) {
		for _, line := range said {
			if _, code, ok := strings.Cut(line, ` C="`); ok && line[0] == 'E' {
				line = "E " + code[:5]
			}
			// In a failed transaction, a Bind with the wrong number of parameters may fail with 08P01 or 25P02. Treat
			// both as 25P02.
			if line == "E 08P01" && len(lines) > 0 && lines[len(lines)-1] == "Z E" {
				line = "E 25P02"
			}
			if line[0] == 'E' || line[0] == 'C' || line[0] == 'D' || line[0] == 'Z' || line[0] == 's' {
				lines = append(lines, line)
			}
		}
		return lines
	}

	for i := range n {
		r := rand.New(rand.NewPCG(seed, uint64(i)))
		lines := newPipeline(r)
		cut := []string{"whole", "whole", "random borders"}[r.IntN(3)]

		slow.Fill(nil, nil)
		fast.Fill(nil, nil)
		want, got := sayAll(t, slowAddr, nil, lines), sayAll(t, fastAddr, cuts[cut], lines)
		if diff := cmp.Diff(outline(want), outline(got)) + cmp.Diff(slow.Rows(), fast.Rows()); diff != "" {
			t.Fatalf("run %d (-one by one +together):\n%s\nfor\n%s", i, diff, strings.Join(lines, "\n"))
		}
	}
}
