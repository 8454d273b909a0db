package extension

import (
	"os"
	"strings"
	"testing"

	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/testing/need"
)

// companionPassword is a query for the password in the user mapping of the companion-sql functions.
const companionPassword = "SELECT option_value FROM pg_user_mappings, pg_options_to_table(umoptions) " +
	"WHERE option_name = 'password'"

// TestCompanionHidesPassword checks that the password of the companion-sql functions is neither in pg_stat_statements
// nor in the server's log. If the owner of the functions cannot prevent that, the script must warn.
func TestCompanionHidesPassword(t *testing.T) {
	t.Parallel()
	need.CI(t)
	g := startNodes(t, 1, pgtest.Options{Auth: "scram-sha-256", Password: "secret", Config: []string{
		"shared_preload_libraries = pg_stat_statements", "log_statement = all",
	}})
	s := managedServer{g.Nodes()[0]}
	root := s.url("postgres", "postgres")
	ask(t, root, "CREATE ROLE admin LOGIN CREATEROLE PASSWORD 'secret'; CREATE EXTENSION pg_stat_statements; "+
		"CREATE SCHEMA private AUTHORIZATION admin; CREATE EXTENSION dblink SCHEMA private; "+
		"GRANT USAGE ON FOREIGN DATA WRAPPER dblink_fdw TO admin; "+
		"GRANT CREATE ON SCHEMA public TO admin; GRANT CREATE ON DATABASE postgres TO admin")

	const reset = " EXECUTE ON FUNCTION pg_stat_statements_reset "
	for _, step := range []struct {
		name, sql string
		since     int // the first version of PostgreSQL that supports the SQL
		exposed   bool
	}{
		{name: "default settings", sql: "SELECT"},
		{name: "MD5, which can cause a warning", sql: "ALTER ROLE admin SET password_encryption = md5"},
		{name: "no privilege", sql: "ALTER ROLE admin SET pg_stat_statements.track = 'all'", exposed: true},
		{name: "may reset", sql: "GRANT" + reset + "TO admin"},
		{name: "may set", since: 15, sql: "REVOKE" + reset + "FROM admin; " +
			"GRANT SET ON PARAMETER pg_stat_statements.track_utility TO admin"},
		{name: "superuser", sql: "REVOKE" + reset + "FROM admin; ALTER ROLE admin SUPERUSER"},
	} {
		if pgtest.Version(t) < step.since {
			continue
		}
		ask(t, root, step.sql)
		out := s.install(t, "postgres", "")
		if warns := strings.Contains(out, "pg_stat_statements has recorded"); warns != step.exposed {
			t.Errorf("%s: the script warns: %t, want %t\n%s", step.name, warns, step.exposed, out)
		}
		if !strings.HasPrefix(step.name, "MD5") { // the server accepts only SCRAM
			s.want(t, "admin", "postgres", getSecret, "")
		}
		ask(t, root, "ALTER ROLE admin RESET password_encryption")

		password := ask(t, root, companionPassword)
		recorded := ask(t, root, "SELECT query FROM pg_stat_statements")
		if !strings.Contains(recorded, "dblink_fdw OPTIONS") {
			t.Errorf("%s: pg_stat_statements lacks the script", step.name)
		}
		if exposed := strings.Contains(recorded, password); exposed != step.exposed {
			t.Errorf("%s: pg_stat_statements has the password: %t, want %t", step.name, exposed, step.exposed)
		}
		log, err := os.ReadFile(s.node.Postgres.LogFile())
		if err != nil {
			t.Fatal(err)
		}
		if strings.Contains(string(log)+out, password) {
			t.Errorf("%s: the server's log or the output of psql has the password", step.name)
		}
	}
}
