package extension

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/raftproxy/raftproxy/internal/change"
	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/testing/e2e"
	"github.com/raftproxy/raftproxy/internal/testing/need"
)

const (
	tableRole = "raftable" // as in docs/security.md
	getSecret = "SELECT raftable('secret')"
)

// closedSite is a group of two nodes for testing table-role. The first node's server has the extension in the
// "postgres" database, and the companion-sql functions in the "managed" database. The "app" user is a member of
// tableRole, and "bob" is not.
type closedSite struct {
	first, second *group.Node
	dir           string
	steps         []string // the code blocks of the steps in docs/security.md
}

// TestTableRole turns table-role on with the steps in docs/security.md. Afterwards, the extension and companion-sql
// must refuse users outside the role, even in a session that had already opened the table.
func TestTableRole(t *testing.T) {
	t.Parallel()
	need.CI(t)
	s := newClosedSite(t)
	n := s.first
	attached := connect(t, n)
	do(t, attached, "SELECT raftable('secret', 'value'); SET ROLE bob; "+getSecret)

	ask(t, n.Postgres.URL(), s.steps[0])
	ask(t, s.second.Postgres.URL(), "CREATE ROLE app; "+s.steps[0])
	_, onEachNode, _ := strings.Cut(s.steps[1], "\n")
	onEachNode, onOneNode, _ := strings.Cut(onEachNode, "# on db1")
	for _, n := range []*group.Node{s.first, s.second} {
		before, after, _ := strings.Cut(onEachNode, "systemctl restart raftproxy\n")
		s.shell(t, n, before)
		restart(t, n)
		s.shell(t, n, after)
	}
	applyToCompanion := func() string { return s.shell(t, n, "#"+onOneNode) }
	applyToCompanion()

	wantOutsider(t, attached, getSecret, tableRole, true)
	testEveryFunction(t, connect(t, n))
	testEveryFunction(t, connectTo(t, s.managed()))
	testCurrentUser(t, n)
	testAPIServer(t, n)
	s.testCompanion(t, applyToCompanion)
	s.testRestarts(t, attached)
	s.testRemovedFile(t, attached)
}

// documentedSteps returns the code blocks in a section of the manual.
func documentedSteps(t *testing.T, file, heading string) (steps []string) {
	t.Helper()
	page, err := os.ReadFile("../../../docs/" + file)
	if err != nil {
		t.Fatal(err)
	}
	_, section, _ := strings.Cut(string(page), "## "+heading+"\n")
	section, _, _ = strings.Cut(section, "\n##")
	for _, block := range regexp.MustCompile("(?s)```\\w+\n(.*?)```").FindAllStringSubmatch(section, -1) {
		steps = append(steps, block[1])
	}
	return steps
}

func newClosedSite(t *testing.T) *closedSite {
	s := &closedSite{dir: t.TempDir(), steps: documentedSteps(t, "security.md", "Turn the setting on")}
	for id := range uint64(2) {
		s.configure(t, id+1, "")
	}
	g := start(t, pgtest.Options{Programs: serverWithExtension(t)}, func(n *group.Node) []string {
		return []string{"--config", s.settings(n.ID)}
	})
	s.first, s.second = g.Nodes()[0], g.Nodes()[1]

	url := s.first.Postgres.URL()
	ask(t, url, "CREATE ROLE app; CREATE ROLE bob; CREATE EXTENSION raftable; GRANT ALL ON SCHEMA public TO PUBLIC")
	ask(t, url, "ALTER DATABASE postgres SET raftable.segment = '"+s.first.ShmPath()+"'")
	ask(t, url, "CREATE DATABASE managed")
	s.installCompanion(t)
	return s
}

func (s *closedSite) managed() string { return s.first.Postgres.URL() + "&dbname=managed" }

func (s *closedSite) settings(id uint64) string { return filepath.Join(s.dir, fmt.Sprint(id, ".yaml")) }

// configure replaces the settings file of a node. text is empty, or sets table-role.
func (s *closedSite) configure(t *testing.T, id uint64, text string) {
	t.Helper()
	if text != "" {
		text += "upstream-password: choose one\n"
	}
	if err := os.WriteFile(s.settings(id), []byte("set-timeout: 1m\n"+text), 0o600); err != nil {
		t.Fatal(err)
	}
}

func (s *closedSite) installCompanion(t *testing.T) {
	t.Helper()
	s.shell(t, s.first, "raftproxy companion-sql --proxy "+s.first.Listen+" | psql "+managedInDocs)
}

// managedInDocs has the arguments with which the docs connect psql to a managed server.
const managedInDocs = "-h my-managed-server -U admin mydatabase"

// shell runs shell commands from the manual against a node, with that node's settings file, and returns their output.
func (s *closedSite) shell(t *testing.T, n *group.Node, script string) string {
	t.Helper()
	return shellWith(t, n, s.managed(), strings.ReplaceAll(script, "/etc/raftproxy/raftproxy.yaml", s.settings(n.ID)))
}

// shellWith runs shell commands from the manual, and returns their output. It replaces the manual's example addresses
// with those of the node and of the database at url.
func shellWith(t *testing.T, n *group.Node, url, script string) string {
	t.Helper()
	psql, err := pgtest.Program("psql")
	if err != nil {
		t.Fatal(err)
	}
	script = strings.NewReplacer(
		"10.0.0.5:6432", n.Listen,
		"psql "+managedInDocs, psql+" -X -v ON_ERROR_STOP=1 '"+url+"'",
	).Replace(script)
	return run(t, "", "env", e2e.PathVariable(), "RAFTPROXY_ADMIN="+n.Admin, "bash", "-e", "-o", "pipefail", "-c", script)
}

func restart(t *testing.T, n *group.Node) {
	t.Helper()
	if err := errors.Join(n.Stop(), n.Start(t.Context())); err != nil {
		t.Fatal(err)
	}
}

// wantOutsider checks that the extension refuses a statement because the user is not a member of the role in the
// table-role setting. The exists argument says whether that role exists. The error must be the same as the proxy's,
// except for a different hint if the role exists.
func wantOutsider(t *testing.T, c *pgx.Conn, sql, role string, exists bool) {
	t.Helper()
	_, err := c.Exec(t.Context(), sql)
	want := change.ErrOutsider(role, exists)
	if exists {
		want.Hint = "The current user must inherit the role. In a SECURITY DEFINER function, that is the function's owner. " +
			"Ask an administrator to grant the role."
	}
	e, _ := errors.AsType[*pgconn.PgError](err)
	if e == nil || e.Code != want.State || e.Message != want.Message || e.Detail != want.Detail || e.Hint != want.Hint {
		t.Errorf("%s: got %#v, want %#v", sql, err, want)
	}
}

// everyCall is a query that generates one call for each function of the extension or of companion-sql. Each call uses
// its own key. The query omits the function with a money parameter, which only makes raftable(key, 500) ambiguous.
const everyCall = `SELECT format('SELECT %s(%s)', proname, (
		SELECT string_agg(format('%I => %L::%s', proargnames[position], CASE
			WHEN type = 'varchar'::regtype THEN 'key ' || p.oid WHEN type = 'jsonb'::regtype THEN '{}'
			WHEN type = 'interval'::regtype THEN '1h' WHEN type = 'int'::regtype THEN '60000'
			WHEN proname <> 'raftable_changes' THEN '1' END, type::regtype), ', ' ORDER BY position)
		FROM unnest(proargtypes::oid[]) WITH ORDINALITY AS a(type, position)
		WHERE proname <> 'raftable_changes' OR type <> 'int'::regtype))
	FROM pg_proc p WHERE proname ~ '^raftable' AND 'money'::regtype <> ALL (proargtypes::oid[])`

// testEveryFunction checks that every raftable function in the catalog is refused for a user outside the table role,
// and works for a member.
func testEveryFunction(t *testing.T, c *pgx.Conn) {
	rows, _ := c.Query(t.Context(), everyCall)
	calls, err := pgx.CollectRows(rows, pgx.RowTo[string])
	if err != nil || len(calls) < 12 {
		t.Fatalf("got the calls %q (%v), want at least 12", calls, err)
	}
	do(t, c, `DO $$ BEGIN ASSERT NOT EXISTS (SELECT FROM pg_proc WHERE proname ~ '^raftable' AND provolatile = 'i'),
		'a plan could keep the value of an immutable function'; END $$`)

	for _, call := range calls {
		do(t, c, "BEGIN; SET LOCAL ROLE bob")
		wantFailure(t, c, call, "42501")
		do(t, c, "ROLLBACK; BEGIN; SET LOCAL ROLE app; "+call+"; ROLLBACK")
	}
}

// testCurrentUser checks that after a session switches from a member of the table role to an outsider, no cached plan,
// view, function or cursor reveals a value to the outsider. SECURITY DEFINER functions must still work.
func testCurrentUser(t *testing.T, n *group.Node) {
	c := connect(t, n)
	do(t, c, `SET ROLE app; SET plan_cache_mode = force_generic_plan;
		CREATE VIEW secret AS SELECT raftable('secret');
		CREATE FUNCTION inlined() RETURNS text STABLE LANGUAGE sql AS $$ SELECT raftable('secret') $$;
		CREATE FUNCTION simple() RETURNS text STABLE LANGUAGE plpgsql AS $$ BEGIN RETURN raftable('secret'); END $$;
		CREATE FUNCTION shared() RETURNS text SECURITY DEFINER LANGUAGE plpgsql AS
			$$ BEGIN PERFORM raftable_on_commit('shared', 'yes'); RETURN raftable('secret'); END $$;
		CREATE TABLE parts (v text) PARTITION BY LIST (v);
		CREATE TABLE part PARTITION OF parts FOR VALUES IN ('value');
		CREATE TABLE other_part PARTITION OF parts DEFAULT;
		GRANT SELECT ON secret, parts TO bob;
		PREPARE get AS SELECT raftable('secret');
		PREPARE list AS SELECT * FROM raftable();
		PREPARE pruned AS SELECT * FROM parts WHERE v = raftable('secret')`)
	for _, sql := range []string{
		"EXECUTE get", "EXECUTE list", "EXECUTE pruned", "EXPLAIN EXECUTE pruned", "TABLE secret", "SELECT inlined()",
		"SELECT simple()",
	} {
		do(t, c, "BEGIN; "+sql+"; "+sql+"; SET LOCAL ROLE bob")
		wantOutsider(t, c, sql, tableRole, true)
		do(t, c, "ROLLBACK")
	}

	do(t, c, "BEGIN; DECLARE c CURSOR FOR "+getSecret+" FROM generate_series(1, 2); FETCH c; SET LOCAL ROLE bob")
	wantOutsider(t, c, "FETCH c", tableRole, true)
	do(t, c, "ROLLBACK; SET ROLE bob; SELECT shared()")
	if got := ask(t, n.Postgres.URL(), "SELECT raftable('shared')"); got != "yes" {
		t.Errorf("the write at commit of a SECURITY DEFINER function: got %q, want yes", got)
	}

	ask(t, n.Postgres.URL(), "GRANT "+tableRole+" TO bob")
	do(t, c, "BEGIN; SELECT simple()")
	ask(t, n.Postgres.URL(), "REVOKE "+tableRole+" FROM bob")
	wantOutsider(t, c, "SELECT simple()", tableRole, true)
}

// testAPIServer follows the advice in docs/security.md for a server that runs SET LOCAL ROLE for each request.
func testAPIServer(t *testing.T, n *group.Node) {
	ask(t, n.Postgres.URL(), "CREATE ROLE api LOGIN NOINHERIT IN ROLE app, bob; "+
		"CREATE VIEW published AS "+getSecret+"; GRANT SELECT ON published TO app, bob")
	c := connectTo(t, n.URL()+"&user=api")
	defer func() { _ = c.Close(t.Context()) }() // an open transaction would delay the stop of the node

	do(t, c, "BEGIN; SET LOCAL ROLE app; TABLE published")
	_, err := c.Exec(t.Context(), getSecret)
	if e, ok := errors.AsType[*pgconn.PgError](err); !ok || !strings.Contains(e.Hint, "log in must inherit the role") {
		t.Errorf("a call through the node returns %#v, want the hint that the login must inherit the role", err)
	}
	do(t, c, "ROLLBACK; BEGIN; SET LOCAL ROLE bob")
	wantOutsider(t, c, "TABLE published", tableRole, true)
}

// testCompanion checks that the companion-sql functions enforce table-role and access rules together. The apply
// function runs the SQL that "raftproxy writers" prints.
func (s *closedSite) testCompanion(t *testing.T, apply func() string) {
	const set = "SELECT raftable('k', 'v')"
	c := connectTo(t, s.managed())
	want := func(user string, reads, writes bool) {
		t.Helper()
		do(t, c, "SET ROLE "+user)
		for sql, allowed := range map[string]bool{getSecret: reads, "SELECT raftable_changes()": reads, set: writes} {
			if allowed {
				do(t, c, sql)
			} else {
				wantFailure(t, c, sql, "42501")
			}
		}
	}

	const flags = `"it's $$ \ ""flags"""`
	ask(t, s.managed(), "CREATE ROLE "+flags+"; CREATE ROLE alice IN ROLE "+flags)
	setWriters(t, s.first, "", `it's $$ \ "flags"`)
	if out := apply(); !strings.Contains(out, "that role is not in table-role") {
		t.Errorf("the SQL prints no warning about the rule's role:\n%s", out)
	}
	want("alice", false, false)
	want("app", true, false)

	ask(t, s.managed(), "GRANT "+tableRole+" TO "+flags)
	apply()
	// Simulate an installation by an earlier script, which lacks this function.
	ask(t, s.managed(), "DROP FUNCTION raftable_changes")
	s.installCompanion(t)
	want("alice", true, true)
	want("app", true, false)
	want("bob", false, false)

	ask(t, s.managed(), "CREATE ROLE staff ROLE bob, "+tableRole)
	setWriters(t, s.first, "", "staff")
	apply()
	want("app", true, true)
	want("bob", false, false)

	out := s.shell(t, s.first, "raftproxy writers --everybody")
	if strings.Contains(out, "TO PUBLIC") {
		t.Errorf("the SQL reopens the functions:\n%s", out)
	}
}

// testRestarts checks that an outsider's session that already has the table open obeys each change of table-role across
// node restarts.
func (s *closedSite) testRestarts(t *testing.T, c *pgx.Conn) {
	n := s.first
	if err := errors.Join(s.second.Stop(), n.Stop()); err != nil {
		t.Fatal(err)
	}
	wantOutsider(t, c, getSecret, tableRole, true)

	// startWith starts the stopped node with new settings. While the node has no quorum, it keeps the shared memory
	// file that its previous process has left.
	startWith := func(settings string) {
		t.Helper()
		s.configure(t, n.ID, settings)
		if err := n.Start(t.Context()); err != nil {
			t.Fatal(err)
		}
		e2e.WaitForLog(t, n, "listening for clients")
	}
	startWith("")
	do(t, c, getSecret)

	if err := n.Kill(); err != nil {
		t.Fatal(err)
	}
	startWith("table-role: Größe\n")
	wantOutsider(t, c, getSecret, "Größe", false)
	if got := ask(t, n.Postgres.URL(), getSecret); got != "value" {
		t.Errorf("a superuser gets %q from the old table, want value", got)
	}

	// Two sessions open the table, and stay idle while the node restarts twice and replaces its shared memory file.
	// Only the last start sets table-role, so that setting never reaches the old file that the sessions have open. Both
	// must still be refused. Session c opens the new file. The other session keeps the old file during its transaction,
	// so it must notice that this file was replaced.
	inTransaction := connect(t, n)
	if err := errors.Join(s.second.Start(t.Context()), n.Kill()); err != nil {
		t.Fatal(err)
	}
	for i, settings := range []string{"", "", "table-role: " + tableRole + "\n"} {
		startWith(settings)
		if err := errors.Join(n.WaitReady(t.Context()), n.Stop()); err != nil {
			t.Fatal(err)
		}
		if i == 0 {
			do(t, c, getSecret)
			do(t, inTransaction, "BEGIN; SET LOCAL ROLE bob; "+getSecret)
		}
	}
	wantOutsider(t, c, getSecret, tableRole, true)
	wantOutsider(t, inTransaction, getSecret, tableRole, true)
}

// testRemovedFile turns table-role on while the node is stopped and its file is removed, so that the node cannot write
// the role to the file that an outsider's session has open. That session must still be refused.
func (s *closedSite) testRemovedFile(t *testing.T, c *pgx.Conn) {
	n := s.first
	startWith := func(settings string) {
		t.Helper()
		s.configure(t, n.ID, settings)
		if err := errors.Join(n.Start(t.Context()), n.WaitReady(t.Context())); err != nil {
			t.Fatal(err)
		}
	}

	startWith("")
	do(t, c, getSecret)
	if err := errors.Join(n.Stop(), os.Remove(n.ShmPath())); err != nil {
		t.Fatal(err)
	}
	startWith("table-role: " + tableRole + "\n")
	wantOutsider(t, c, "SELECT raftable('secret', 'changed by bob')", tableRole, true)
	wantOutsider(t, c, getSecret, tableRole, true)
}
