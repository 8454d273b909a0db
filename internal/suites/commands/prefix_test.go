package commands

import (
	"bytes"
	"io"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"strings"
	"testing"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/testing/e2e"
	"github.com/raftproxy/raftproxy/internal/testing/need"
)

// withoutTransfer returns an address that leads to the admin endpoint of a node. The test fails if a response contains
// the text.
func withoutTransfer(t *testing.T, n *group.Node, text string) string {
	relay := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: n.Admin})
	relay.ModifyResponse = func(r *http.Response) error {
		defer func(body io.Closer) { _ = body.Close() }(r.Body)
		body, err := io.ReadAll(r.Body)
		if bytes.Contains(body, []byte(text)) {
			t.Errorf("the response to %s contains %q: %s", r.Request.URL, text, body)
		}
		r.Body = io.NopCloser(bytes.NewReader(body))
		return err
	}

	server := httptest.NewServer(relay)
	t.Cleanup(server.Close)
	return server.Listener.Addr().String()
}

// TestExportTransfersPrefix checks that the node sends only the keys and leases under the prefix of an export.
func TestExportTransfersPrefix(t *testing.T) {
	need.CI(t)
	t.Parallel()
	n := e2e.NewGroup(t, group.Options{Nodes: 1}).Nodes()[0]
	e2e.MustPsql(t, n.URL(), "SELECT raftable('flag/a', 'on'), raftable_expiring('flag/b', 'on', '1h'), "+
		"raftable('other/a', 'x'), raftable_expiring('other/b', 'x', '1h'), raftable_lease('other/c', 'x', '1h')")

	want := strings.Join([]string{`{"key":"flag/a","value":"on"}`, `{"key":"flag/b","\u0076alue":"on"}`, ""}, "\n")
	e2e.Run(t, nil, "export", "--prefix", "flag/", "--admin", withoutTransfer(t, n, "other/")).Check(t, 0, want, "")
}
