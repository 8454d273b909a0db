package extension

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/raftproxy/raftproxy/client"
	"github.com/raftproxy/raftproxy/internal/change"
	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/poll"
)

// longestKey has the maximum number of characters, and each of them takes four bytes.
var longestKey = strings.Repeat("🔑", change.MaxKeyLength)

// TestLongestKey checks that no interface truncates or refuses the longest key.
func TestLongestKey(t *testing.T) {
	t.Parallel()
	need.CI(t)
	n := startSingle(t, "synchronous_standby_names = absent", "synchronous_commit = local")
	ask(t, n.Postgres.URL(), "CREATE DATABASE managed")
	managed := n.Postgres.URL() + "&dbname=managed"
	do(t, connectTo(t, managed), run(t, "", n.Binary, "companion-sql", "--proxy", n.Listen))

	for name, url := range map[string]string{"proxy": n.URL(), "extension": n.Postgres.URL(), "companion": managed} {
		t.Run(name, func(t *testing.T) { testLongestKeyInSQL(t, url, name != "companion") })
	}
	t.Run("libraries", func(t *testing.T) { testLongestKeyInLibraries(t, n) })
	t.Run("dropped writes", func(t *testing.T) { testLongestKeyInLog(t, n) })
}

// testLongestKeyInSQL runs statements in which @ stands for the longest key. The extension's functions are declared
// with varchar(64), so the statements also prove that PostgreSQL ignores that length.
func testLongestKeyInSQL(t *testing.T, url string, hasTransactions bool) {
	c := connectTo(t, url)
	withKey := strings.NewReplacer("@", "'"+longestKey+"'").Replace
	steps := []struct{ before, query, want string }{
		{"SELECT raftable(@, '1')", "raftable(@)", "1"},
		{"", "raftable_add(@, 1)::text", "2"},
		{"", "raftable_cas(@, '2', '3')::text", "true"},
		{"", "raftable_cas_all(jsonb_build_object(@, '3'), jsonb_build_object(@, '4'))::text", "true"},
		{"SELECT raftable_expiring(@, '5', '1h')", "(SELECT value FROM raftable() WHERE key = @)", "5"},
		{"CREATE TEMP TABLE listed AS SELECT * FROM raftable()", "(SELECT key FROM listed)", longestKey},
		{"", "(SELECT max(raftable(key)) FROM listed)", "5"},
		{"CREATE TEMP TABLE changed AS SELECT * FROM raftable_changes(NULL, @)",
			"(SELECT max(key) FROM changed)", longestKey},
		{"SELECT raftable(@, NULL)", "(raftable_lease(@, 'v') IS NOT NULL)::text", "true"},
		{"SELECT raftable(@, NULL)", "(SELECT count(*) FROM raftable())::text", "0"},
	}
	for _, s := range steps {
		do(t, c, withKey(s.before))
		wantValue(t, c, withKey(s.query), s.want)
	}
	wantFailure(t, c, "SELECT raftable('k"+longestKey+"', 'v')", "22001")
	if !hasTransactions {
		return
	}

	do(t, c, withKey("BEGIN; SELECT raftable_lock(@); SELECT raftable_on_commit(@, '6')"))
	other := connectTo(t, url)
	do(t, other, "BEGIN")
	_, err := lock(t, other, longestKey, 0)
	wantState(t, err, "55P03")
	do(t, other, "ROLLBACK")
	do(t, c, "COMMIT")
	wantValue(t, c, withKey("raftable(@)"), "6")
	do(t, c, withKey("SELECT raftable(@, NULL)"))
}

func testLongestKeyInLibraries(t *testing.T, n *group.Node) {
	example := filepath.Join(t.TempDir(), "example")
	run(t, "../../../capi", "gcc", "-I.", "-o", example, "examples/raftable.c", "calls.c", "segment.c")
	table, err := client.Open(n.ShmPath())
	if err != nil {
		t.Fatal(err)
	}
	defer table.Close()

	if err := table.Set(t.Context(), []byte(longestKey), []byte("from Go")); err != nil {
		t.Fatal(err)
	}
	if got := run(t, "", example, n.ShmPath(), "get", longestKey); got != "from Go\n" {
		t.Errorf("C reads %q, want the value from Go", got)
	}

	run(t, "", example, n.ShmPath(), "set", longestKey, "from C")
	if got := run(t, "", example, n.ShmPath(), "list"); got != longestKey+"=from C\n" {
		t.Errorf("C lists %q, want the longest key", got)
	}
	if got, _ := table.Get(nil, []byte(longestKey)); string(got) != "from C" {
		t.Errorf("Go reads %q, want the value from C", got)
	}
}

// testLongestKeyInLog cancels a commit's wait for the synchronous standby. The server log must name the dropped keys in
// full, even if each of their bytes needs an escape.
func testLongestKeyInLog(t *testing.T, n *group.Node) {
	ask(t, n.Postgres.URL(), "CREATE DATABASE bytes TEMPLATE template0 ENCODING SQL_ASCII LOCALE 'C'")
	url := n.Postgres.URL() + "&dbname=bytes"
	ask(t, url, "CREATE EXTENSION raftable; ALTER DATABASE bytes SET raftable.segment = '"+n.ShmPath()+"'")
	c, writer := connectTo(t, url), connectTo(t, url)

	done := begin(t, writer, "SET synchronous_commit = on; CREATE TABLE t (); "+
		"SELECT raftable_on_commit(repeat('k', 500), 'v'), raftable_on_commit('"+longestKey+"', 'v')")
	awaitWait(t, c, writer, "SyncRep")
	if err := errors.Join(writer.PgConn().CancelRequest(t.Context()), <-done); err != nil {
		t.Fatal(err)
	}

	want := `"` + strings.Repeat(`\xf0\x9f\x94\x91`, change.MaxKeyLength) + `"`
	poll.Until(t, "the server log has the whole key", func() bool {
		log, err := os.ReadFile(n.Postgres.LogFile())
		return err == nil && strings.Contains(string(log), want)
	})
}
