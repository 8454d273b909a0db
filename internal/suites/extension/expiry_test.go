package extension

import (
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"testing"
	"time"

	"github.com/raftproxy/raftproxy/client"
	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/testing/e2e"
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

// TestExpiryWithoutQuorum checks that two seconds after their deadline, a value and a counter are gone in every
// interface, although the group cannot delete them. A lease with the same ttl stays. The same holds for the readers of
// shared memory after the node has been killed.
func TestExpiryWithoutQuorum(t *testing.T) {
	t.Parallel()
	need.CI(t)
	g := start(t, pgtest.Options{Programs: serverWithExtension(t)})
	n := g.Nodes()[0]
	extended := n.Postgres.URL() + "&dbname=extended"
	ask(t, n.Postgres.URL(), "CREATE DATABASE extended")
	ask(t, extended, "ALTER DATABASE extended SET raftable.segment = '"+n.ShmPath()+"'; CREATE EXTENSION raftable")

	const ttl = 10 * time.Second // only the write and the kill must fit into it
	e2e.WaitForOutput(t, n.URL(), "SELECT raftable_expiring('k-long', '1', '1 hour')", "")
	ask(t, n.URL(), fmt.Sprintf("SELECT raftable_lease('k-lease', '1', '%[1]s'); "+
		"SELECT raftable_expiring('k-token', '1', '%[1]s'), raftable_add('k-window', 1, '%[1]s')", ttl))
	gone := time.After(ttl + 2*time.Second)
	if err := g.Nodes()[1].Kill(); err != nil {
		t.Fatal(err)
	}

	example := filepath.Join(t.TempDir(), "example")
	run(t, "../../../capi", "gcc", "-I.", "-o", example, "examples/raftable.c", "calls.c", "segment.c")
	table, err := client.Open(n.ShmPath())
	if err != nil {
		t.Fatal(err)
	}
	defer table.Close()

	// Each reader returns a text that names the keys that it has found.
	gets := func(finds func(key string) bool) func() string {
		return func() string {
			keys := []string{"k-lease", "k-long", "k-token", "k-window"}
			return fmt.Sprint(slices.DeleteFunc(keys, func(key string) bool { return !finds(key) }))
		}
	}
	query := func(url, sql string) func() string { return func() string { return ask(t, url, sql) } }
	exists := func(url, sql string) func() string {
		return gets(func(key string) bool { return ask(t, url, fmt.Sprintf(sql, key)) == "1" })
	}
	command := func(args ...string) func() string { return func() string { return run(t, "", args...) } }
	succeeds := func(args ...string) func() string {
		return gets(func(key string) bool { return exec.Command(args[0], append(args[1:], key)...).Run() == nil })
	}
	const rows = " FROM unnest('{k-lease,k-long,k-token,k-window}'::text[]) AS k"

	throughNode := map[string]func() string{
		"an SQL get":    exists(n.URL(), "SELECT raftable('%s')"),
		"two SQL gets":  exists(n.URL(), "SELECT raftable('%s') || coalesce(raftable('none'), '')"),
		"an SQL count":  exists(n.URL(), "SELECT count(*) FROM raftable() WHERE key LIKE '%s%%'"),
		"a late get":    exists(n.URL(), "SELECT raftable(k)"+rows+" WHERE k = '%s'"),
		"computed keys": query(n.URL(), "SELECT k"+rows+" WHERE raftable(k) IS NOT NULL"),
		"an SQL list":   query(n.URL(), "SELECT * FROM raftable()"),
		"SQL's changes": query(n.URL(), "SELECT key FROM raftable_changes()"),

		"the extension's changes": query(extended, "SELECT key FROM raftable_changes()"),

		"raftproxy get":    succeeds(n.Binary, "get", "--admin", n.Admin),
		"raftproxy list":   command(n.Binary, "list", "--admin", n.Admin),
		"raftproxy export": command(n.Binary, "export", "--admin", n.Admin, "--local"),
		"an HTTP get": gets(func(key string) bool {
			status, _ := e2e.HTTPGet(t, n, "/v1/keys/"+key)
			return status != http.StatusNotFound
		}),
		"an HTTP list": func() string {
			_, body := e2e.HTTPGet(t, n, "/v1/keys")
			return body
		},
	}
	fromMemory := map[string]func() string{
		"the extension's get":  exists(extended, "SELECT raftable('%s')"),
		"the extension's list": query(extended, "SELECT * FROM raftable()"),
		"raftproxy list --shm": command(n.Binary, "list", "--shm", n.ShmPath()),
		"a C get":              succeeds(example, n.ShmPath(), "get"),
		"a C list":             command(example, n.ShmPath(), "list"),
		"a Go get": gets(func(key string) bool {
			_, ok := table.Get(nil, []byte(key))
			return ok
		}),
	}
	check := func(readers map[string]func() string) {
		t.Helper()
		for name, read := range readers {
			found := regexp.MustCompile(`k-[a-z]+`).FindAllString(read(), -1)
			slices.Sort(found)
			if !slices.Equal(found, []string{"k-lease", "k-long"}) {
				t.Errorf("%s finds %q, want k-lease and k-long", name, found)
			}
		}
	}

	<-gone
	check(throughNode)
	check(fromMemory)
	if err := n.Kill(); err != nil {
		t.Fatal(err)
	}
	check(fromMemory)
	if stored := table.Header().Keys; stored != 4 {
		t.Errorf("the table stores %d keys, want 4: no value may have been deleted", stored)
	}
}
