package commands

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/testing/e2e"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/poll"
)

// awaitReport waits until a node's metric has the given value. If that value is not 0, it also waits for the problem in
// the node's status.
func awaitReport(t *testing.T, n *group.Node, metric string, value int, problem string) {
	t.Helper()
	want := fmt.Sprintf("\nraftproxy_%s %d\n", metric, value)
	poll.For(t, fmt.Sprintf("node %d reports %q", n.ID, want), func() error {
		if _, metrics := e2e.HTTPGet(t, n, "/metrics"); !strings.Contains(metrics, want) {
			return errors.New("the metric has another value")
		}
		if r := e2e.Run(t, nil, "status", "--admin", n.Admin); strings.Contains(r.Out, problem) != (value != 0) {
			return errors.New(r.Out)
		}
		return nil
	})
}

// TestTableRoleStatus checks the reports of a node without table-role, and of a role that does not exist.
func TestTableRoleStatus(t *testing.T) {
	need.CI(t)
	t.Parallel()
	roles := map[uint64]string{1: "readers"}
	g := e2e.NewGroup(t, group.Options{Nodes: 2, OneServer: true, Login: true, Args: func(n *group.Node) []string {
		return []string{"--table-role=" + roles[n.ID]}
	}})
	closed, open := g.Nodes()[0], g.Nodes()[1]
	awaitReport(t, closed, "table_role_differs", 1, `this node has "readers", but member 2 has none`)
	awaitReport(t, open, "table_role_differs", 1, `this node has none, but member 1 has "readers"`)
	r := e2e.Run(t, nil, "writers", "--everybody", "--admin", open.Admin)
	if !strings.Contains(r.Out, "table_role = E'readers'") || strings.Contains(r.Out, "TO PUBLIC") {
		t.Errorf("the open node prints %+v, want SQL that restricts the companion to readers", r)
	}

	const missing = `PostgreSQL had no role "readers"`
	awaitReport(t, closed, "table_role_missing", 1, missing)
	e2e.MustPsql(t, closed.Postgres.URL(), "CREATE ROLE readers")
	awaitReport(t, closed, "table_role_missing", 0, missing)
	// While the node's own login fails, a client's call still reveals the missing role.
	e2e.MustPsql(t, closed.Postgres.URL(), "DROP ROLE readers; ALTER ROLE raftproxy NOLOGIN")
	e2e.MustPsql(t, closed.URL(), "SELECT raftable('k')")
	awaitReport(t, closed, "table_role_missing", 1, missing)

	roles[open.ID] = "readers"
	if err := errors.Join(open.Stop(), open.Start(t.Context()), open.WaitReady(t.Context())); err != nil {
		t.Fatal(err)
	}
	for _, n := range g.Nodes() {
		awaitReport(t, n, "table_role_differs", 0, "table-role differs")
	}
}

// TestTableRoleNeedsRestart checks that the status reports a new table-role setting as inactive after a reload, and as
// active after a restart.
func TestTableRoleNeedsRestart(t *testing.T) {
	need.CI(t)
	t.Parallel()
	file := filepath.Join(t.TempDir(), "node.yaml")
	if err := os.WriteFile(file, []byte("log-level: info\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	n := e2e.NewGroup(t, group.Options{Nodes: 1, Login: true, Args: func(*group.Node) []string {
		return []string{"--config", file}
	}}).Nodes()[0]

	awaitStatus := func(role string, needsRestart bool) {
		t.Helper()
		const problem = `table-role has changed to "readers", but this node still has none. Restart`
		poll.For(t, "the status of table-role", func() error {
			out := e2e.Run(t, nil, "status", "--admin", n.Admin).Out
			if !strings.Contains(out, "\ntable-role  "+role) || strings.Contains(out, problem) != needsRestart {
				return errors.New(out)
			}
			return nil
		})
	}
	awaitStatus("none: every PostgreSQL user", false)

	err := os.WriteFile(file, []byte("table-role: readers\n"), 0o600)
	if err := errors.Join(err, n.Signal(syscall.SIGHUP)); err != nil {
		t.Fatal(err)
	}
	awaitStatus("none: every PostgreSQL user", true)

	if err := errors.Join(n.Stop(), n.Start(t.Context()), n.WaitReady(t.Context())); err != nil {
		t.Fatal(err)
	}
	awaitStatus(`"readers"`, false)
}

// TestTableRoleOnStandby checks that a REVOKE takes effect on a standby that has not replayed it yet, in new and in
// open sessions.
func TestTableRoleOnStandby(t *testing.T) {
	need.CI(t)
	t.Parallel()
	g := e2e.NewGroup(t, group.Options{Nodes: 2, Replicas: true, Args: func(*group.Node) []string {
		return []string{"--table-role=readers"}
	}})
	n, primary, standby := g.Nodes()[1], g.Nodes()[0].Postgres, g.Nodes()[1].Postgres

	const missing = `PostgreSQL had no role "readers"`
	awaitReport(t, n, "table_role_missing", 1, missing)
	e2e.MustPsql(t, primary.URL(), "CREATE ROLE readers; CREATE ROLE app LOGIN PASSWORD 'secret' IN ROLE readers; "+
		"CREATE ROLE carol LOGIN PASSWORD 'secret' IN ROLE readers; CREATE ROLE bob LOGIN PASSWORD 'secret'")
	awaitReport(t, n, "table_role_missing", 0, missing)
	e2e.WaitForOutput(t, standby.URL(), "SELECT count(*) FROM pg_roles WHERE rolname = 'bob'", "1")
	e2e.SetSoon(t, n, "value")

	const get = "SELECT count(*) FROM raftable()"
	url := func(user string) string {
		return n.URL() + "&options=-c%20raftable.target%3Dstandby&password=secret&user=" + user
	}
	e2e.WaitForOutput(t, url("app"), "SELECT pg_is_in_recovery()", "t")
	earlier := e2e.ConnectTo(t, url("app"))
	earlier.Run(get)

	e2e.MustPsql(t, standby.URL(), "SELECT pg_wal_replay_pause()")
	e2e.MustPsql(t, primary.URL(), "REVOKE readers FROM app")
	for _, user := range []string{"app", "bob"} {
		c := e2e.ConnectTo(t, url(user))
		_, err := c.Try(get)
		e2e.WantCode(t, err, "42501")
		if got, want := c.Run("SELECT pg_has_role('readers', 'USAGE')::text"), fmt.Sprint(user == "app"); got != want {
			t.Errorf("the standby reports the membership of %s as %s, want %s", user, got, want)
		}
	}
	e2e.WaitForLog(t, n, "call denied: the user is not a member of table-role")
	e2e.WaitForOutput(t, url("carol"), get, "1")
	awaitRefusal(t, earlier)

	page, err := os.ReadFile("../../../docs/security.md")
	if err != nil {
		t.Fatal(err)
	}
	list := regexp.MustCompile(`SELECT rolname FROM pg_roles .*`).FindString(string(page))
	list = strings.NewReplacer("'raftable'", "'readers'", ";", " ORDER BY 1").Replace(list)
	e2e.WaitForOutput(t, primary.URL(), list, "carol\npostgres")
}

// awaitRefusal waits until an open session has lost the table.
func awaitRefusal(t *testing.T, c e2e.Session) {
	t.Helper()
	poll.For(t, "the session loses the table", func() error {
		if _, err := c.Try("SELECT count(*) FROM raftable()"); err == nil || e2e.StateOf(err) != "42501" {
			return fmt.Errorf("the call returns %v", err)
		}
		return nil
	})
}

// TestRevokeInOpenSessions checks that open sessions lose the table after REVOKE, NOSUPERUSER and DROP ROLE, on a node
// with one server. While the node's own login fails, the status must say so, and all sessions must keep working.
func TestRevokeInOpenSessions(t *testing.T) {
	need.CI(t)
	t.Parallel()
	file := filepath.Join(t.TempDir(), "node.yaml")
	configure := func(password string) {
		if err := os.WriteFile(file, []byte("table-role: readers\nupstream-password: "+password), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	configure("outdated")
	n := e2e.NewGroup(t, group.Options{
		Nodes: 1, Postgres: pgtest.Options{Auth: "scram-sha-256"},
		Args: func(*group.Node) []string { return []string{"--config", file} },
	}).Nodes()[0]
	e2e.MustPsql(t, n.Postgres.URL(), "CREATE ROLE readers; CREATE ROLE raftproxy LOGIN PASSWORD 'secret'")

	const get = "SELECT count(*) FROM raftable()"
	login := func(user, options string) e2e.Session {
		e2e.MustPsql(t, n.Postgres.URL(), "CREATE ROLE "+user+" LOGIN PASSWORD 'secret' "+options)
		c := e2e.ConnectTo(t, n.URL()+"&password=secret&user="+user)
		c.Run(get)
		return c
	}
	member := login("member", "IN ROLE readers")
	losers := []e2e.Session{
		login("revoked", "IN ROLE readers"), login("demoted", "SUPERUSER"), login("dropped", "IN ROLE readers"),
	}
	e2e.MustPsql(t, n.Postgres.URL(), "REVOKE readers FROM revoked; ALTER ROLE demoted NOSUPERUSER; DROP ROLE dropped")

	e2e.WaitForLog(t, n, "cannot check table-role")
	if r := e2e.Run(t, nil, "status", "--admin", n.Admin); !strings.Contains(r.Out, "cannot check table-role") {
		t.Errorf("the status does not report the failing login: %+v", r)
	}
	for _, c := range append(losers, member) {
		c.Run(get)
	}

	configure("secret")
	if err := n.Signal(syscall.SIGHUP); err != nil {
		t.Fatal(err)
	}
	for _, c := range losers {
		awaitRefusal(t, c)
		c.Run("SELECT 1")
	}
	member.Run(get)
	awaitReport(t, n, "table_role_missing", 0, "cannot check table-role")
}
