package main

import (
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/testing/poll"
)

// longTimeout sets a time limit that no test waits for: if a call still fails, it has failed at once.
const longTimeout = "set raftable.timeout = '1h'; "

// wantAtFault waits until a node reports why its table accepts no sets. Sets and linearizable reads must fail at
// once with the same words. Meanwhile PostgreSQL must work, and the readiness check must fail for load balancers.
func wantAtFault(t *testing.T, n *group.Node, words string) {
	t.Helper()
	poll.For(t, fmt.Sprintf("node %d says %q", n.ID, words), func() error {
		s, err := statusOf(t.Context(), n.Client())
		if err == nil && (s.Ready || !strings.Contains(s.ReadyReason, words)) {
			err = fmt.Errorf("ready %v: %s", s.Ready, s.ReadyReason)
		}
		return err
	})
	for path, want := range map[string]int{
		"/readyz":                             http.StatusServiceUnavailable,
		"/readyz?exclude=table":               http.StatusOK,
		"/readyz?exclude=table&exclude=table": http.StatusOK,
	} {
		if status, body := httpGet(t, n, path); status != want || want != http.StatusOK && !strings.Contains(body, words) {
			t.Errorf("%s of node %d: %d %s", path, n.ID, status, body)
		}
	}
	if out := mustPsql(t, n.URL(), "select 6 * 7"); out != "42" {
		t.Errorf("PostgreSQL says %q", out)
	}
	for _, call := range []string{
		"select raftable('k', 'lost')",
		"set raftable.consistency = linearizable; select raftable('k')",
	} {
		poll.For(t, call, func() error {
			if _, err := psql(t.Context(), n.URL(), longTimeout+call); err == nil || !strings.Contains(err.Error(), words) {
				return fmt.Errorf("it says %v", err)
			}
			return nil
		})
	}
}

func httpGet(t *testing.T, n *group.Node, path string) (status int, body string) {
	t.Helper()
	resp, err := http.Get("http://" + n.Admin + path)
	if err != nil {
		t.Fatal(err)
	}
	b, err := io.ReadAll(resp.Body)
	err = errors.Join(err, resp.Body.Close())
	if err != nil {
		t.Fatal(err)
	}
	return resp.StatusCode, string(b)
}

// leaderAndOther returns the leader and another node.
func leaderAndOther(t *testing.T, g *group.Group) (leader, other *group.Node) {
	t.Helper()
	leader, err := g.Leader(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	return leader, g.Nodes()[leader.ID%uint64(len(g.Nodes()))]
}

// setSoon sets a key as soon as the group has a leader.
func setSoon(t *testing.T, n *group.Node, value string) {
	t.Helper()
	poll.For(t, "a set", func() error {
		_, err := psql(t.Context(), n.URL(), "select raftable('k', '"+value+"')")
		return err
	})
}
