package extension

import (
	"errors"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/testing/need"
)

// managedServer imitates a managed PostgreSQL service: it requires passwords, and its databases belong to the "admin"
// user, who is not a superuser. The "app" user is a member of tableRole, and the "reports" user is not.
type managedServer struct{ node *group.Node }

func newManagedServer(t *testing.T, role string, databases ...string) managedServer {
	t.Helper()
	g := start(t, pgtest.Options{Auth: "scram-sha-256", Password: "secret"}, func(*group.Node) []string {
		return []string{"--table-role=" + role, "--upstream-password=secret"}
	})
	s := managedServer{g.Nodes()[0]}
	ask(t, s.url("postgres", "postgres"), "CREATE ROLE admin LOGIN CREATEROLE PASSWORD 'secret'; "+
		"CREATE ROLE raftproxy LOGIN PASSWORD 'secret'")
	if pgtest.Version(t) >= 14 {
		ask(t, s.url("postgres", "postgres"), "GRANT pg_read_all_data TO admin WITH ADMIN OPTION")
	}
	ask(t, s.url("admin", "postgres"), "CREATE ROLE "+tableRole+"; CREATE ROLE reports LOGIN PASSWORD 'secret'; "+
		"CREATE ROLE app LOGIN PASSWORD 'secret' IN ROLE "+tableRole)
	for _, database := range databases {
		ask(t, s.url("postgres", "postgres"), "CREATE DATABASE "+database+" OWNER admin")
		ask(t, s.url("postgres", database), "CREATE SCHEMA private AUTHORIZATION admin; "+
			"CREATE EXTENSION dblink SCHEMA private; GRANT USAGE ON FOREIGN DATA WRAPPER dblink_fdw TO admin")
	}
	return s
}

func (s managedServer) url(user, database string) string {
	return s.node.Postgres.URL() + "&user=" + user + "&dbname=" + database
}

// shell runs shell commands from the manual against a database as the admin user, and returns their output.
func (s managedServer) shell(t *testing.T, database, script string) string {
	t.Helper()
	return shellWith(t, s.node, s.url("admin", database), script)
}

// install runs the script of companion-sql, and returns the output of psql.
func (s managedServer) install(t *testing.T, database, flags string) string {
	t.Helper()
	return s.shell(t, database, "raftproxy companion-sql --proxy "+s.node.Listen+" "+flags+" | psql "+managedInDocs)
}

// writers runs "raftproxy writers", and then the SQL that it prints.
func (s managedServer) writers(t *testing.T, database, args string) {
	t.Helper()
	s.shell(t, database, "raftproxy writers "+args+" | sed '1,/run this SQL there:/d' | psql "+managedInDocs)
}

// want runs a statement in a new session of the given user, and checks its SQLSTATE. An empty SQLSTATE means success.
func (s managedServer) want(t *testing.T, user, database, sql, want string) {
	t.Helper()
	c := connectTo(t, s.url(user, database))
	defer func() { _ = c.Close(t.Context()) }()
	_, err := c.Exec(t.Context(), sql)
	if e, ok := errors.AsType[*pgconn.PgError](err); (ok && e.Code == want) || (err == nil && want == "") {
		return
	}
	t.Errorf("in %s, %s returns %v to %s, want %q", database, sql, err, user, want)
}

// TestCompanionInTwoDatabases checks that companion-sql works in several databases of one server if each has its own
// role. If two databases share a role, the script must warn that it breaks the other database.
func TestCompanionInTwoDatabases(t *testing.T) {
	t.Parallel()
	need.CI(t)
	s := newManagedServer(t, tableRole, "shop", "wiki", "blog")
	install := func(database, flags string) {
		t.Helper()
		if out := s.install(t, database, flags); strings.Contains(out, "WARNING") {
			t.Errorf("the script warns in %s, which has its own role:\n%s", database, out)
		}
		s.writers(t, database, "")
	}
	wantClosed := func(databases ...string) {
		t.Helper()
		for _, database := range databases {
			s.want(t, "app", database, "SELECT raftable('k', 'v'), raftable('k')", "")
			s.want(t, "reports", database, getSecret, "42501")
		}
	}

	install("shop", "")
	install("wiki", "--role wiki_companion")
	install("wiki", "--role wiki_companion")
	wantClosed("shop", "wiki")

	const breaks = "The functions will fail in other databases"
	if out := s.install(t, "blog", ""); !strings.Contains(out, "WARNING") || !strings.Contains(out, breaks) {
		t.Errorf("the script does not warn that it breaks shop:\n%s", out)
	}
	s.want(t, "app", "shop", getSecret, "08001")
	s.want(t, "reports", "blog", getSecret, "42501")
	if out := s.install(t, "shop", ""); !strings.Contains(out, breaks) {
		t.Errorf("the script does not report that it breaks blog:\n%s", out)
	}
	s.want(t, "app", "blog", getSecret, "08001")

	s.writers(t, "shop", "")
	install("blog", "--role blog_companion") // the fix that the warning's hint suggests
	wantClosed("shop", "wiki", "blog")
}

// TestCompanionRefusesForeignRole checks that the companion-sql script does not take over an application's existing
// role that is passed to --role, even if psql continues after errors.
func TestCompanionRefusesForeignRole(t *testing.T) {
	t.Parallel()
	need.CI(t)
	s := newManagedServer(t, "", "shop")
	s.install(t, "shop", "")

	script := "raftproxy companion-sql --proxy " + s.node.Listen + " --role app | psql " + managedInDocs +
		" -v ON_ERROR_STOP=0"
	out := s.shell(t, "shop", script)
	if !strings.Contains(out, "the role app already exists, and was not created by this script") {
		t.Errorf("the script does not refuse the role:\n%s", out)
	}
	s.want(t, "app", "shop", "CREATE TEMP TABLE orders (); SELECT raftable('k', 'v')", "")
	// The script must not have created a schema named "app". The default search_path would put that schema first for
	// the "app" user.
	s.want(t, "app", "shop", "SELECT 'app'::regnamespace", "3F000")

	// The role must stay unchanged even if psql continues the transaction after the error.
	s.shell(t, "shop", script+" -v ON_ERROR_ROLLBACK=on")
	s.want(t, "app", "shop", "CREATE TEMP TABLE orders ()", "")

	// The script must accept the role that this database's user mapping already names, even if that role's settings
	// were reset.
	ask(t, s.url("admin", "shop"), "ALTER ROLE raftable_companion RESET ALL")
	s.install(t, "shop", "")
	s.want(t, "app", "shop", getSecret, "")
}

// TestRulesWithCompanionRole checks that adding and removing an access rule takes effect for companion-sql functions
// that were installed with --role.
func TestRulesWithCompanionRole(t *testing.T) {
	t.Parallel()
	need.CI(t)
	const set = "SELECT raftable('k', 'v')"
	s := newManagedServer(t, "", "wiki")
	s.install(t, "wiki", "--role wiki_companion")

	s.writers(t, "wiki", "app")
	s.want(t, "app", "wiki", set, "")
	s.want(t, "reports", "wiki", set, "42501")
	s.want(t, "reports", "wiki", getSecret, "")

	s.writers(t, "wiki", "--everybody")
	s.want(t, "reports", "wiki", set, "")
}

// TestCompanionStaysClosed checks that the functions refuse a user outside table-role who has gained the EXECUTE
// privilege. It also runs the manual's steps to replace a leaked password.
func TestCompanionStaysClosed(t *testing.T) {
	t.Parallel()
	need.CI(t)
	steps := documentedSteps(t, "companion-sql.md", "Protect the functions' password")
	if len(steps) != 1 {
		t.Fatalf("the section has %d code blocks, want 1", len(steps))
	}
	changePassword := steps[0]

	s := newManagedServer(t, tableRole, "shop", "wiki")
	wantClosed := func(database string) {
		t.Helper()
		for _, sql := range []string{getSecret, "SELECT raftable('k', 'v')", "SELECT * FROM raftable()"} {
			s.want(t, "reports", database, sql, "42501")
			s.want(t, "app", database, sql, "")
			s.want(t, "admin", database, sql, "")
		}
	}
	repair := func(database string) {
		t.Helper()
		wantClosed(database)
		s.writers(t, database, "")
		wantClosed(database)
		s.want(t, "reports", database, "SELECT flag()", "")
	}

	for database, flags := range map[string]string{"shop": "", "wiki": "--role wiki_companion"} {
		ask(t, s.url("admin", database), "ALTER DEFAULT PRIVILEGES GRANT EXECUTE ON FUNCTIONS TO reports; "+
			"ALTER DEFAULT PRIVILEGES GRANT USAGE ON SCHEMAS TO reports")
		s.install(t, database, flags)
		// The owner must be able to repeat the SQL after a superuser has run it.
		shellWith(t, s.node, s.url("postgres", database),
			"raftproxy writers | sed -n '/^BEGIN;/,$p' | psql "+managedInDocs)
		ask(t, s.url("postgres", database), "CREATE FUNCTION flag() RETURNS text SECURITY DEFINER LANGUAGE sql "+
			"AS $$ SELECT public.raftable('k') $$; ALTER FUNCTION flag OWNER TO app")
		s.want(t, "reports", database, "SELECT flag()", "")

		ask(t, s.url("postgres", database), "GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA public TO reports")
		repair(database)
	}

	const callHelper = "SELECT * FROM raftable_companion.ask('SELECT 1, 2') AS t(k text, v text)"
	s.want(t, "reports", "shop", callHelper, "42501")
	ask(t, s.url("postgres", "shop"), "GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA raftable_companion TO reports")
	s.want(t, "reports", "shop", callHelper, "42501")
	repair("shop")
	s.want(t, "reports", "shop", callHelper, "42501")

	pgDump, err := pgtest.Program("pg_dump")
	if err != nil {
		t.Fatal(err)
	}
	ask(t, s.url("postgres", "postgres"), "CREATE DATABASE staging OWNER admin")
	shellWith(t, s.node, s.url("postgres", "staging"),
		pgDump+" --no-acl '"+s.url("postgres", "shop")+"' | psql "+managedInDocs)
	repair("staging")

	if pgtest.Version(t) < 14 { // pg_read_all_data is new in PostgreSQL 14
		return
	}
	ask(t, s.url("admin", "shop"), "GRANT pg_read_all_data TO reports")
	password := ask(t, s.url("reports", "shop"),
		"SELECT option_value FROM pg_user_mapping, pg_options_to_table(umoptions) WHERE option_name = 'password'")
	stolen := s.node.URL() + "&user=raftable_companion&password=" + password
	ask(t, stolen, getSecret)

	s.shell(t, "shop", changePassword)
	s.want(t, "app", "shop", getSecret, "")
	_, err = pgconn.Connect(t.Context(), stolen)
	wantState(t, err, "28P01")
}
