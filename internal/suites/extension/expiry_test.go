package extension

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"github.com/raftproxy/raftproxy/client"
	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/testing/need"
)

// TestPlainSetEndsExpiry checks that a set without a ttl makes an expiring key permanent, through every interface.
func TestPlainSetEndsExpiry(t *testing.T) {
	t.Parallel()
	need.CI(t)
	admitTest := func(*group.Node) []string { return []string{"--local-users", fmt.Sprint(os.Geteuid())} }
	n := startNodes(t, 1, pgtest.Options{Programs: serverWithExtension(t)}, admitTest).Nodes()[0]
	dir := t.TempDir()
	file := func(name, content string) string {
		path := filepath.Join(dir, name)
		if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
		return path
	}

	extended := n.Postgres.URL() + "&dbname=extended"
	managed := n.Postgres.URL() + "&dbname=managed"
	ask(t, n.Postgres.URL(), "CREATE DATABASE extended")
	ask(t, n.Postgres.URL(), "CREATE DATABASE managed")
	ask(t, extended, "ALTER DATABASE extended SET raftable.segment = '"+n.ShmPath()+"'; CREATE EXTENSION raftable")
	ask(t, managed, `\i `+file("companion.sql", run(t, "", n.Binary, "companion-sql", "--proxy", n.Listen)))

	example := filepath.Join(dir, "example")
	run(t, "../../../capi", "gcc", "-I.", "-o", example, "examples/raftable.c", "calls.c", "segment.c")
	table, err := client.Open(n.ShmPath())
	if err != nil {
		t.Fatal(err)
	}
	defer table.Close()

	const set, onCommit = "SELECT raftable('k', 'paid')", "SELECT raftable_on_commit('k', 'paid')"
	must := func(err error) {
		if err != nil {
			t.Fatal(err)
		}
	}
	for name, write := range map[string]func(){
		"SQL":                     func() { ask(t, n.URL(), set) },
		"SQL with several writes": func() { ask(t, n.URL(), set+", raftable_cas('other', 'a', 'b')") },
		"SQL at commit":           func() { ask(t, n.URL(), onCommit) },
		"the extension":           func() { ask(t, extended, set) },
		"the extension at commit": func() { ask(t, extended, onCommit) },
		"companion-sql":           func() { ask(t, managed, set) },
		"raftproxy set":           func() { run(t, "", n.Binary, "set", "--admin", n.Admin, "k", "paid") },
		"raftproxy import": func() {
			run(t, "", n.Binary, "import", "--admin", n.Admin, file("keys.jsonl", `{"key":"k","value":"paid"}`))
		},
		"HTTP": func() { must(n.Client().Set(t.Context(), "k", []byte("paid"))) },
		"Go":   func() { must(table.Set(t.Context(), []byte("k"), []byte("paid"))) },
		"C":    func() { run(t, "", example, n.ShmPath(), "set", "k", "paid") },
	} {
		ask(t, n.URL(), "SELECT raftable_expiring('k', 'trial', '1 hour')")
		if expiries(t, n) == "" {
			t.Fatal("the key does not expire before the set")
		}

		write()
		if got := ask(t, n.URL(), "SELECT raftable('k')") + expiries(t, n); got != "paid" {
			t.Errorf("%s: got %q, want the value paid without an expiry", name, got)
		}
	}
}
