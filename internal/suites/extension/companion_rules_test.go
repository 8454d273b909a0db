package extension

import (
	"testing"

	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/testing/need"
)

// TestCompanionKeepsRules checks that the writing functions refuse a user outside the access rules who has gained the
// EXECUTE privilege, with and without table-role. The reading functions must keep working for that user.
func TestCompanionKeepsRules(t *testing.T) {
	t.Parallel()
	need.CI(t)
	s := newManagedServer(t, "", "shop")
	root := s.url("postgres", "shop")
	s.install(t, "shop", "")
	ask(t, s.url("admin", "shop"), "CREATE ROLE flags IN ROLE "+tableRole+" ROLE app; GRANT "+tableRole+" TO reports; "+
		// This function's statement begins like a read.
		"CREATE FUNCTION raftable_own() RETURNS text SECURITY DEFINER LANGUAGE sql AS $$ SELECT v FROM "+
		"raftable_companion.ask('SELECT NULL, raftable(''k''); SELECT NULL, raftable_add(''n'', 1)') AS t(k text, v text) $$")
	ask(t, root, "CREATE FUNCTION hit() RETURNS bigint SECURITY DEFINER LANGUAGE sql "+
		"AS $$ SELECT public.raftable_add('n', 1) $$; ALTER FUNCTION hit OWNER TO app")

	writes := []string{
		"raftable('k', 'v')", "raftable('k', 'v', 60000)", "raftable_cas('k', 'v', 'v')",
		"raftable_cas('k', 'v', 'v', '1h')", "raftable_cas_all('{}', '{}')", "raftable_add('n', 1)",
		"raftable_expiring('k', 'v', '1h')", "raftable_lease('lease', 'v')", "raftable_own()",
	}
	const reads = `SELECT raftable('k'), raftable('it''s'), raftable(E'\\''\n'), raftable('k', timeout_ms => 60000),
		raftable(), raftable_changes(); SET raftable.consistency = linearizable; SELECT raftable('k'), raftable()`
	wantRestricted := func(database string) {
		t.Helper()
		outsider, member := connectTo(t, s.url("reports", database)), connectTo(t, s.url("app", database))
		for _, call := range writes {
			wantFailure(t, outsider, "SELECT "+call, "42501")
			do(t, member, "SELECT "+call)
		}
		do(t, outsider, reads)
	}
	const grant = "GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA public TO reports"

	s.writers(t, "shop", "flags")
	s.want(t, "reports", "shop", "SELECT hit()", "")
	ask(t, root, grant)
	wantRestricted("shop")

	pgDump, err := pgtest.Program("pg_dump")
	if err != nil {
		t.Fatal(err)
	}
	ask(t, root, "CREATE DATABASE staging OWNER admin")
	shellWith(t, s.node, s.url("postgres", "staging"), pgDump+" --no-acl '"+root+"' | psql "+managedInDocs)
	wantRestricted("staging")
	s.writers(t, "staging", "")
	s.want(t, "reports", "staging", "SELECT hit()", "")

	// The SQL depends only on the setting of the node that prints it, so a second group supplies the SQL for table-role.
	closed := newManagedServer(t, tableRole).node
	const apply = " | sed '1,/run this SQL there:/d' | psql " + managedInDocs
	shellWith(t, closed, s.url("admin", "shop"), "raftproxy writers flags"+apply)
	s.want(t, "reports", "shop", "SELECT hit()", "")
	ask(t, root, grant)
	wantRestricted("shop")

	// Without rules, nothing else restricts the functions after the manual's step to remove table-role.
	shellWith(t, closed, s.url("admin", "shop"), "raftproxy writers --everybody"+apply)
	ask(t, root, "DROP FUNCTION raftable_companion.table_role; REVOKE "+tableRole+" FROM reports; "+grant)
	s.want(t, "reports", "shop", "SELECT raftable_add('n', 1)", "")
}
