package proxy

import (
	"errors"
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/wiretest"
)

// TestDeleteByPrefix checks that deleting by prefix fails with 54000 if the rows are too large to send to PostgreSQL,
// and that the statement in the error's hint deletes them page by page. docs/recipes.md must show the same statement.
func TestDeleteByPrefix(t *testing.T) {
	need.CI(t)
	t.Parallel()
	pg := pgtest.New(t, pgtest.Options{})
	table := wiretest.NewTable()
	table.Put("a_/large", strings.Repeat("\x01", maxWholeTable/5)) // each byte takes six bytes in JSON
	for i := range 10_000 {
		table.Put(fmt.Sprint("a_/small", i), "v")
	}
	table.Put("ab/other", "v")
	_, addr := startProxy(t, Config{Upstream: pg.Addr(), Table: table, Logger: testLogger(t)})
	conn, err := pgconn.Connect(t.Context(), "postgres://postgres@"+addr+"/postgres")
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close(t.Context())

	var e *pgconn.PgError
	err = conn.Exec(t.Context(), "SELECT value, raftable(key, NULL) FROM raftable() WHERE key ^@ 'a_/'").Close()
	if !errors.As(err, &e) || e.Code != "54000" {
		t.Fatalf("without a page: got %v, want 54000", err)
	}

	_, statement, _ := strings.Cut(e.Hint, "until it returns no rows: ")
	for _, want := range []int{10_000, 1, 0} {
		r := conn.ExecParams(t.Context(), strings.Replace(statement, "PREFIX", "a_/", 1), nil, nil, nil, nil).Read()
		if r.Err != nil || len(r.Rows) != want {
			t.Fatalf("the statement in the hint %q returns %d rows and %v, want %d rows", e.Hint, len(r.Rows), r.Err, want)
		}
	}
	if rows := table.Rows(); len(rows) != 1 {
		t.Errorf("%d keys remain, want only ab/other", len(rows))
	}

	page, err := os.ReadFile("../docs/recipes.md")
	if err != nil {
		t.Fatal(err)
	}
	recipe := strings.Replace(statement, "PREFIX", "tmp/", 1)
	if !strings.Contains(strings.Join(strings.Fields(string(page)), " "), recipe) {
		t.Errorf("recipes.md lacks the statement of the hint: %s", recipe)
	}
}

// TestPagesKeepTheirValues checks that the proxy sends the values for a list with LIMIT that appears to return only
// keys, if the statement uses the values elsewhere.
func TestPagesKeepTheirValues(t *testing.T) {
	t.Parallel()
	table := wiretest.NewTable()
	table.Put("ab", "b")
	_, addr := startProxy(t, Config{Upstream: sharedPostgres(t).Addr(), Table: table})
	w := dialWire(t, addr)

	for sql, want := range map[string]string{
		"SELECT key FROM raftable() WHERE key = 'a' || value LIMIT 1":                   "ab",
		"SELECT key FROM raftable() WHERE key LIKE 'a%' AND value = 'b' LIMIT 1":        "ab",
		"SELECT key FROM raftable() WHERE key BETWEEN 'a' AND value LIMIT 1":            "ab",
		"SELECT key FROM raftable() WHERE key IN ('x', 'a' || value) LIMIT 1":           "ab",
		"SELECT key FROM raftable() AS r(value, key) LIMIT 1":                           "b",
		"SELECT value AS key FROM raftable() WHERE key LIKE 'a%' LIMIT 1":               "b",
		"SELECT value FROM (SELECT * FROM raftable() LIMIT 1) AS page":                  "b",
		"SELECT (SELECT key FROM raftable() LIMIT 1) || (SELECT value FROM raftable())": "abb",
		"SELECT (SELECT value FROM raftable()) || (SELECT key FROM raftable() LIMIT 1)": "bab",
	} {
		w.expect(sql, `D "`+want+`"`)
	}
}
