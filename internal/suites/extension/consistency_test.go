package extension

import (
	"errors"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/testing/e2e"
	"github.com/raftproxy/raftproxy/internal/testing/need"
)

// TestNodeConsistency checks that the extension and companion-sql obey the node's consistency, unless
// raftable.consistency overrides it. An open session must follow the setting when the node restarts.
func TestNodeConsistency(t *testing.T) {
	t.Parallel()
	need.CI(t)
	consistency := "linearizable"
	g := start(t, pgtest.Options{Programs: serverWithExtension(t)}, func(*group.Node) []string {
		return []string{"--consistency=" + consistency}
	})
	n := g.Nodes()[0]
	ask(t, n.Postgres.URL(), "CREATE DATABASE managed")
	companion := connectTo(t, n.Postgres.URL()+"&dbname=managed")
	do(t, companion, run(t, "", n.Binary, "companion-sql", "--proxy", n.Listen))
	ask(t, n.Postgres.URL(), "CREATE EXTENSION raftable; ALTER DATABASE postgres SET raftable.segment = '"+n.ShmPath()+"'")
	extension := connect(t, n)

	const get, list = "SELECT raftable('k')", "SELECT * FROM raftable()"
	for _, c := range []*pgx.Conn{extension, companion} {
		do(t, c, get)
	}
	if err := g.Nodes()[1].Kill(); err != nil {
		t.Fatal(err)
	}
	for _, c := range []*pgx.Conn{extension, companion} {
		wantFailure(t, c, get, "55000")
		do(t, c, "SET raftable.consistency = local")
		do(t, c, get)
		do(t, c, "RESET raftable.consistency")
		wantFailure(t, c, list, "55000")
	}

	// Without a quorum, the node keeps the shared memory file of its previous process.
	restartWith := func(value string) {
		t.Helper()
		consistency = value
		if err := errors.Join(n.Kill(), n.Start(t.Context())); err != nil {
			t.Fatal(err)
		}
		e2e.WaitForLog(t, n, "listening for clients")
	}
	restartWith("local")
	do(t, extension, get)
	restartWith("linearizable")
	wantFailure(t, extension, get, "55000")
}
