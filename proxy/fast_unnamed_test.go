package proxy

import (
	"strings"
	"testing"

	"github.com/raftproxy/raftproxy/internal/testing/wiretest"
)

// TestQueryDropsUnnamed checks that a simple query drops the unnamed statement and portal, as in PostgreSQL,
// no matter whether the proxy or the server runs it. A query that fails must drop the statement too.
func TestQueryDropsUnnamed(t *testing.T) {
	t.Parallel()
	pg := sharedPostgres(t)
	_, addr := startProxy(t, Config{Upstream: pg.Addr(), Table: wiretest.NewTable(), Logger: testLogger(t)})
	w := dialWire(t, addr)

	for _, c := range []struct{ query, code string }{
		{"SELECT 1", ""},
		{"SELECT raftable(1)", "42883"},
		{"SELECT raftable('a')", "22023"},
		{"SELECT raftable('a'), 1", "22023"},
		{"COPY (SELECT raftable('a')) TO STDOUT", "22023"},
		{"EXECUTE p(raftable('a'))", "22023"},
		{"SELECT 1 WHERE raftable('a', 'b') IS NULL", "0A000"},
		{"SELECT 1; SELECT raftable('a')", "22023"},
		{"SELECT 1; SELECT raftable('a'); SELECT 1/0", "22012"},
		{"SELECT 1; SELECT raftable('a'); SELECT 1", ""},
		{"SELECT raftable('a'); SELECT $1", "42P02"},
		{"DECLARE c CURSOR FOR SELECT 1; SELECT raftable('a'); SELECT $1", "42P02"},
		{"DECLARE c CURSOR FOR SELECT 1; SELECT raftable('a'); SELECT 1/0", "22012"},
		{"SELECT raftable('a'); SAVEPOINT s", "25P01"},
	} {
		timeout := "5s"
		if c.code == "22023" {
			timeout = "-1" // an invalid value, which a call notices only when it runs
		}
		w.expect("SELECT set_config('raftable.timeout', '"+timeout+"', false)", "C SELECT 1")

		for _, text := range []string{"SELECT 7", "SHOW work_mem", "SELECT raftable('a'), 7"} {
			w.run(&script{lines: []string{`> parse "" ` + quote(text), "> sync", "> wait"}})
			got := strings.Join(w.run(&script{lines: []string{"> query " + quote(c.query), `> bind "" ""`, "> sync", "> wait"}}),
				"\n")
			query, bind, _ := strings.Cut(got, "Z I\n")
			if strings.Contains(query, "E S=") != (c.code != "") || !strings.Contains(query, c.code) {
				t.Errorf("%s: got %s, want SQLSTATE %q", c.query, query, c.code)
			}
			if want := "E S=\"ERROR\" C=\"26000\" M=\"unnamed prepared statement does not exist\"\nZ I"; bind != want {
				t.Errorf("%s after %s: Bind got %s, want %s", c.query, text, bind, want)
			}
		}
	}

	// A portal survives a Sync only in a transaction block. These queries succeed, because no portal can run in a failed
	// transaction anyway.
	for _, query := range []string{
		"SELECT 1",
		"SELECT raftable('a')",
		"SELECT raftable('a'), 1",
		"SELECT 1; SELECT raftable('a'); SELECT 1",
	} {
		for _, text := range []string{"SELECT 7", "SHOW work_mem", "SELECT raftable('a')", "SELECT raftable('a'), 7"} {
			w.expect("BEGIN", "Z T")
			bound := w.run(&script{lines: []string{`> parse "" ` + quote(text), `> bind "" ""`, "> sync", "> wait"}})
			if got := strings.Join(bound, " "); got != "1 2 Z T" {
				t.Fatalf("%s: Parse and Bind got %s", text, got)
			}

			w.expect(query, "Z T")
			got := strings.Join(w.run(&script{lines: []string{`> execute ""`, "> sync", "> wait"}}), "\n")
			if !strings.HasPrefix(got, `E S="ERROR" C="34000"`) {
				t.Errorf("%s after %s: Execute got %s, want SQLSTATE 34000", query, text, got)
			}
			w.expect("ROLLBACK", "Z I")
		}
	}
}
