package stores

import (
	"strconv"
	"strings"
	"syscall"
	"testing"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/testing/e2e"
	"github.com/raftproxy/raftproxy/internal/testing/need"
)

// TestIdleCheckNeedsNoServer checks that a client keeps a connection that has been idle for long, while PostgreSQL does
// not respond. The node has no table-role, so none of the session's calls has needed PostgreSQL before the check.
func TestIdleCheckNeedsNoServer(t *testing.T) {
	need.CI(t)
	t.Parallel()
	n := startNodes(t, group.Options{Nodes: 1})[0]
	var clients []client
	for _, l := range allDrivers {
		c := l.install(t, checkout)().client(urlOf("app", n.Listen), newPrefix())
		c.must(t, "set", "k", 1)
		c.must(t, "advance", "", 60)
		clients = append(clients, c)
	}

	pids := []int{n.Postgres.Pid()}
	for field := range strings.FieldsSeq(e2e.MustPsql(t, n.Postgres.URL(), sessionsOf("app"))) {
		pid, err := strconv.Atoi(field)
		if err != nil {
			t.Fatal(err)
		}
		pids = append(pids, pid)
	}
	if len(pids) <= len(clients) {
		t.Fatalf("got the processes %v, want the postmaster and a backend for each client", pids)
	}
	for _, pid := range pids {
		_ = syscall.Kill(pid, syscall.SIGSTOP) // the backend of an abandoned login may have exited
		t.Cleanup(func() { _ = syscall.Kill(pid, syscall.SIGCONT) })
	}

	var gets []func() reply
	for _, c := range clients {
		gets = append(gets, c.begin("get", "k", 0))
	}
	for i, await := range gets {
		if r := await(); r.text() != "1" {
			t.Errorf("with %s, the get returns %+v, want 1", allDrivers[i].driver, r)
		}
	}
}
