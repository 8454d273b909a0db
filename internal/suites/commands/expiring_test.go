package commands

import (
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"strings"
	"testing"

	"github.com/raftproxy/raftproxy/cluster"
	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/testing/e2e"
	"github.com/raftproxy/raftproxy/internal/testing/need"
)

// TestExpiringValues writes values with a ttl by command and over HTTP, and lists, exports and imports them.
func TestExpiringValues(t *testing.T) {
	need.CI(t)
	t.Parallel()
	node := e2e.NewGroup(t, group.Options{Nodes: 1}).Nodes()[0]
	env := []string{"RAFTPROXY_ADMIN=" + node.Admin}

	e2e.Run(t, env, "set", "--ttl", "1h", "session", "old").Check(t, 0, "", "")
	e2e.Run(t, env, "set", "session", "secret").Check(t, 0, "", "")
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

// TestTTLOnOldNode uses --ttl with a server that responds like a version without expiring values.
func TestTTLOnOldNode(t *testing.T) {
	t.Parallel()
	old := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.WriteHeader(http.StatusBadRequest)
		_, _ = io.WriteString(w, `{"sqlstate":"22023","message":"unknown parameter \"ttl_ms\" for this request"}`)
	}))
	defer old.Close()

	env := []string{"RAFTPROXY_ADMIN=" + old.Listener.Addr().String()}
	e2e.Run(t, env, "set", "--ttl", "1h", "session", "v").Check(t, 1, "", "Upgrade the node.")
}
