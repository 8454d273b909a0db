package commands

import (
	"fmt"
	"maps"
	"net/http"
	"path/filepath"
	"strings"
	"testing"

	"github.com/raftproxy/raftproxy/cluster"
	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/testing/e2e"
	"github.com/raftproxy/raftproxy/internal/testing/need"
)

// TestExpiringValues writes values with a ttl by command and over HTTP, and checks how they are listed, exported and
// imported.
func TestExpiringValues(t *testing.T) {
	need.CI(t)
	t.Parallel()
	node := e2e.NewGroup(t, group.Options{Nodes: 1}).Nodes()[0]
	env := []string{"RAFTPROXY_ADMIN=" + node.Admin}

	e2e.Run(t, env, "set", "--ttl", "1h", "session", "secret").Check(t, 0, "", "")
	e2e.Run(t, env, "set", "--ttl", "0s", "refused", "v").Check(t, 2, "", "too short")
	e2e.MustPsql(t, node.URL(), "SELECT raftable_add('rate', 7, '3h')")
	for _, c := range []struct {
		path, unless string
		status       int
	}{
		{"mark?ttl_ms=7200000", "*", http.StatusNoContent},
		{"mark?ttl_ms=9000000", "*", http.StatusPreconditionFailed},
		{"refused?ttl_ms=0", "", http.StatusBadRequest},
		{"refused?ttl_ms=1", "", http.StatusBadRequest},
		{"refused?ttl_ms=", "", http.StatusBadRequest},
	} {
		url := "http://" + node.Admin + "/v1/keys/" + c.path
		request, err := http.NewRequestWithContext(t.Context(), http.MethodPut, url, strings.NewReader("secret"))
		if err != nil {
			t.Fatal(err)
		}
		request.Header.Set("If-None-Match", c.unless)
		response, err := http.DefaultClient.Do(request)
		if err != nil {
			t.Fatal(err)
		}
		_ = response.Body.Close()
		if response.StatusCode != c.status {
			t.Errorf("PUT %s: got status %d, want %d", c.path, response.StatusCode, c.status)
		}
	}

	var list cluster.LockList
	if err := node.Client().Locks(t.Context(), false, &list); err != nil {
		t.Fatal(err)
	}
	got := map[string]string{}
	for _, l := range list.Leases {
		got[l.Key] = fmt.Sprintf("%v %v %q", l.Counter, l.TTLSeconds, l.Holder)
	}
	want := map[string]string{"session": `true 3600 ""`, "mark": `true 7200 ""`, "rate": `true 10800 "7"`}
	if !maps.Equal(got, want) {
		t.Errorf("the mark, ttl and holder of each key are %v, want %v", got, want)
	}

	for _, command := range []string{"export", "backup"} {
		file := filepath.Join(t.TempDir(), command)
		if r := e2e.Run(t, env, command, file); r.Code != 0 {
			t.Fatalf("%s failed: %+v", command, r)
		}
		const skipped = "0 keys were set; 3 leases or expiring values were skipped"
		if r := e2e.Run(t, env, "import", file); !strings.Contains(r.Out, skipped) {
			t.Errorf("import of the %s: got %+v, want %q", command, r, skipped)
		}
	}
}

// TestExpiryInCase mixes calls with and without a ttl in a CASE. Only the keys with a ttl may expire.
func TestExpiryInCase(t *testing.T) {
	need.CI(t)
	t.Parallel()
	url := e2e.NewGroup(t, group.Options{Nodes: 1}).Nodes()[0].URL()

	const keep, expire = "raftable_cas(k, NULL, '')", "raftable_cas(k, NULL, '', '2s')"
	var permanent []string
	for i, columns := range []string{
		"CASE n WHEN 1 THEN " + keep + " ELSE " + expire + " END",
		"CASE n WHEN 2 THEN " + expire + " ELSE " + keep + " END",
		"raftable('none', NULL), CASE n WHEN 1 THEN " + keep + " ELSE " + expire + " END",
		"CASE n WHEN 1 THEN raftable(k, '', 60000) ELSE raftable_expiring(k, '', '2s') END",
	} {
		// The proxy must not mistake statement_timeout for a ttl.
		e2e.MustPsql(t, url, fmt.Sprintf("SET statement_timeout = '1h'; "+
			"SELECT %s FROM generate_series(1, 2) AS n, concat('%d/', n) AS k", columns, i))
		permanent = append(permanent, fmt.Sprintf("%d/1", i))
	}

	want := strings.Join(permanent, " ")
	e2e.WaitForOutput(t, url, "SELECT string_agg(key, ' ' ORDER BY key) FROM raftable()", want)
	const withoutTTL = "SELECT string_agg(key, ' ' ORDER BY key) FROM raftable_changes() WHERE token IS NULL"
	if got := e2e.MustPsql(t, url, withoutTTL); got != want {
		t.Errorf("the keys without a ttl are %q, want %q", got, want)
	}
}

// TestRefusalsAreReported checks that the status, the log and the metrics report a value that does not fit.
func TestRefusalsAreReported(t *testing.T) {
	need.CI(t)
	t.Parallel()
	node := e2e.NewGroup(t, group.Options{Nodes: 1, Args: func(*group.Node) []string {
		return []string{"--quota=64KiB"}
	}}).Nodes()[0]
	env := []string{"RAFTPROXY_ADMIN=" + node.Admin}

	const reason = "have used up their share of the quota"
	e2e.Run(t, env, "set", "--ttl", "1h", "session", strings.Repeat("x", 62_000)).Check(t, 1, "", reason)
	if r := e2e.Run(t, env, "status"); !strings.Contains(r.Out, reason) || !strings.Contains(r.Out, "config set quota") {
		t.Errorf("the status lacks the refusal or its remedy: %+v", r)
	}
	e2e.WaitForLog(t, node, "writes were refused for lack of capacity")
	awaitMention(t, node, "/metrics", "raftproxy_refused_writes_total 1\n", true)
}
