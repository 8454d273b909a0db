package extension

import (
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/testing/need"
)

// TestStaleNode checks that on a node without quorum, a raftable_changes() call that waits fails with 55000, while one
// that does not wait succeeds. Gets and lists must fail only if raftable.consistency makes them linearizable. It covers
// the extension and companion-sql.
func TestStaleNode(t *testing.T) {
	t.Parallel()
	need.CI(t)
	g := start(t, pgtest.Options{Programs: serverWithExtension(t)})
	n := g.Nodes()[0]
	script := filepath.Join(t.TempDir(), "companion.sql")
	if err := os.WriteFile(script, []byte(run(t, "", n.Binary, "companion-sql", "--proxy", n.Listen)), 0o600); err != nil {
		t.Fatal(err)
	}

	ask(t, n.Postgres.URL(), "CREATE DATABASE managed")
	managed := n.Postgres.URL() + "&dbname=managed"
	ask(t, managed, `\i `+script)
	companion, err := pgx.Connect(t.Context(), managed)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = companion.Close(t.Context()) }()

	ask(t, n.Postgres.URL(), "ALTER DATABASE postgres SET raftable.segment = '"+n.ShmPath()+"'")
	ask(t, n.Postgres.URL(), "CREATE EXTENSION raftable")
	extension := connect(t, n)
	reads := []string{"SELECT raftable('k')", "SELECT * FROM raftable()", "DO 'BEGIN PERFORM raftable(''k''); END'"}
	for _, c := range []*pgx.Conn{extension, companion} {
		do(t, c, "SET raftable.consistency = linearizable")
		for _, read := range reads {
			do(t, c, read)
		}
	}
	if err := g.Nodes()[1].Kill(); err != nil {
		t.Fatal(err)
	}

	for _, c := range []*pgx.Conn{extension, companion} {
		var err error
		for deadline := time.Now().Add(2 * time.Minute); err == nil && time.Now().Before(deadline); {
			_, err = c.Exec(t.Context(), "SELECT * FROM raftable_changes(NULL, 'app/', 200)")
		}
		wantState(t, err, "55000")

		for _, read := range reads {
			for value, state := range map[string]string{"Linearizable": "55000", "misspelled": "22023"} {
				do(t, c, "SET raftable.consistency = '"+value+"'")
				_, err = c.Exec(t.Context(), read)
				wantState(t, err, state)
			}
			do(t, c, "RESET raftable.consistency")
			do(t, c, read)
		}
		do(t, c, "SELECT * FROM raftable_changes(NULL, 'app/')")
	}
}
