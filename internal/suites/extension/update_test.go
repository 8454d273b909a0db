package extension

import (
	"os"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5/pgconn"
)

// documentedRepair returns the first SQL block in CHANGELOG.md that contains the given word.
func documentedRepair(t *testing.T, word string) string {
	t.Helper()
	page, err := os.ReadFile("../../../CHANGELOG.md")
	if err != nil {
		t.Fatal(err)
	}
	for _, rest := range strings.Split(string(page), "```sql\n")[1:] {
		if sql, _, _ := strings.Cut(rest, "```"); strings.Contains(sql, word) {
			return sql
		}
	}
	t.Fatalf("no SQL block contains %s", word)
	return ""
}

// addDependencies inserts rows into pg_shdepend that say that the "granter" role has initial privileges on the
// functions that the update has added. PostgreSQL 17 and later write such rows themselves. The statement lets the test
// cover that case on earlier versions too.
const addDependencies = `INSERT INTO pg_shdepend
	SELECT d.dbid, d.classid, d.objid, d.objsubid, d.refclassid, d.refobjid, 'i'
	FROM pg_shdepend d JOIN pg_proc p ON p.oid = d.objid
	WHERE d.refobjid = 'granter'::regrole AND d.deptype = 'a' AND p.proname <> 'raftable'`

// testRoleAfterUpdate checks that after ALTER EXTENSION UPDATE, a role has its grant option on the new functions too,
// and can still be dropped.
func testRoleAfterUpdate(t *testing.T, url string) {
	ask(t, url, `CREATE ROLE granter; DROP EXTENSION raftable; CREATE EXTENSION raftable VERSION '1.0';
		GRANT EXECUTE ON FUNCTION raftable(varchar, text) TO granter WITH GRANT OPTION;
		CREATE FUNCTION depend() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN
			`+addDependencies+` AND p.oid IN (SELECT objoid FROM pg_init_privs);
		END $$;
		CREATE EVENT TRIGGER depend ON ddl_command_end WHEN TAG IN ('GRANT') EXECUTE FUNCTION depend();
		ALTER EXTENSION raftable UPDATE;
		DROP EVENT TRIGGER depend`)
	const grantable = "SELECT count(*) FROM pg_proc " +
		"WHERE proname ~ '^raftable_' AND has_function_privilege('granter', oid, 'EXECUTE WITH GRANT OPTION')"
	if got := ask(t, url, grantable); got != "8" {
		t.Errorf("the role may grant %s of the 8 new functions that write", got)
	}
	ask(t, url, "BEGIN; DROP OWNED BY granter; DROP ROLE granter; ROLLBACK")

	ask(t, url, addDependencies)
	ask(t, url, documentedRepair(t, "pg_shdepend"))
	ask(t, url, "DROP OWNED BY granter; DROP ROLE granter")
}

// testUnnamedTimeoutStopsUpdate checks that an update fails and names the object if a stored expression passes the
// timeout of a get by position. The database must have functions that still accept such a call.
func testUnnamedTimeoutStopsUpdate(t *testing.T, c *pgconn.PgConn, update string) {
	exec := func(sql string) error { return c.Exec(t.Context(), sql).Close() }
	must := func(sql string) {
		t.Helper()
		if err := exec(sql); err != nil {
			t.Fatalf("%.100s: %v", sql, err)
		}
	}

	const named = "raftable('k', timeout_ms => 60000)"
	must("CREATE VIEW named AS SELECT " + named + " AS a, raftable(timeout_ms => 60000, key => 'k') AS b")
	for object, create := range map[string]string{
		"view unnamed":     "CREATE VIEW unnamed AS SELECT " + named + " || raftable('k', 500)",
		"of table unnamed": "CREATE TABLE unnamed (v text DEFAULT raftable('k', 500))",
		"policy p":         "CREATE TABLE unnamed (v text); CREATE POLICY p ON unnamed USING (v = raftable('k', 500))",
	} {
		must(create)
		if err := exec(update); err == nil || !strings.Contains(err.Error(), object) {
			t.Errorf("after %s, the update returns %v, want an error about the %s", create, err, object)
		}
		must("ROLLBACK")
		must("DROP " + strings.Fields(create)[1] + " unnamed")
	}

	must(update)
	must("SELECT * FROM named")
	if got := (sharedCase{sql: "SELECT raftable('k', 500)"}).outcome(t, c); got != "42725" {
		t.Errorf("after the update, an unnamed timeout returns %s, want 42725", got)
	}
}
