package extension

import (
	"fmt"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
)

// testWriteOrder checks that a transaction's raftable_on_commit writes take effect in statement order when the proxy
// runs some of the calls and the extension runs the others. In the statements, # stands for a new key prefix.
func testWriteOrder(t *testing.T, n *group.Node) {
	const (
		first = "SELECT raftable_on_commit('#é', 'first')"
		// The call is inside an aggregate, so the proxy leaves it to the extension in PostgreSQL.
		second = "SELECT count(raftable_on_commit('#é', 'second'))"
		third  = "SELECT raftable_on_commit('#é', 'third')"
		other  = "SELECT raftable_on_commit('#z', 'other')"
		lock   = "SELECT raftable_lock('order')"
	)

	c := connect(t, n)
	number := 0
	do(t, c, `CREATE TABLE ordered (key text); CREATE FUNCTION ordered() RETURNS trigger LANGUAGE plpgsql AS
		$$ BEGIN PERFORM raftable_on_commit(NEW.key, 'trigger'); RETURN NULL; END $$;
		CREATE TRIGGER ordered AFTER INSERT ON ordered FOR EACH ROW EXECUTE FUNCTION ordered()`)
	unparsed := second + " FROM (SELECT) AS system_user"
	if value(t, c, "current_setting('server_version_num')::int >= 160000") == "true" {
		// Before PostgreSQL 16, the server accepts the alias system_user but the proxy's newer parser does not, which
		// yields a statement that the proxy cannot parse. Later servers reject the alias too, so use the plain
		// statement there.
		unparsed = second
	}

	for _, one := range []struct {
		want       string
		statements []string
	}{
		{"second", []string{"BEGIN", lock, first, second, "COMMIT"}},
		{"second other", []string{"BEGIN", lock, first, other, second, "COMMIT"}},
		{"second", []string{first, second}},
		{"second", []string{first, "SELECT count(raftable_expiring_on_commit('#é', 'second', '1h'))"}},
		{"third", []string{"BEGIN", first, second, third, "COMMIT"}},
		{"second", []string{"BEGIN", first, second, third, second, "COMMIT"}},
		{"first", []string{"BEGIN", first, "SAVEPOINT s", second, "ROLLBACK TO s", "COMMIT"}},
		{"second", []string{"BEGIN", first, second, "SAVEPOINT s", third, "ROLLBACK TO s", "COMMIT"}},
		{"second", []string{
			"BEGIN", first, "SAVEPOINT s", "PREPARE p AS " + second, "ROLLBACK TO s", "EXECUTE p", "COMMIT",
		}},
		{"second", []string{"PREPARE p AS " + second, "BEGIN", first, "EXECUTE p", "COMMIT"}},
		{"second", []string{"BEGIN", second, first, "RESET ALL", second, "COMMIT"}},
		{"second", []string{"BEGIN", first, "RESET ALL", second, "COMMIT"}},
		{"second", []string{"PREPARE p AS " + second, "BEGIN", first, "RESET ALL", "EXECUTE p", "COMMIT"}},
		{"third", []string{"BEGIN", first, second, "COMMIT AND CHAIN", third, "COMMIT"}},
		{"second", []string{"BEGIN", first, unparsed, "COMMIT"}},
		{"first", []string{"BEGIN", second, first, "INSERT INTO ordered VALUES ('#é')", "COMMIT"}},
	} {
		for _, mode := range []string{"one by one", "one string", "pipeline", "prepared"} {
			number++
			s := sessionAt(t, n.URL())
			prefix := fmt.Sprintf("order/%d/", number)
			do(t, s.Conn, "SET raftable.timeout = '1min'; SET client_min_messages = error")
			sql := strings.ReplaceAll(strings.Join(one.statements, ";"), "#", prefix)
			sendAs(t, s, mode, sql)

			got := value(t, c, `SELECT string_agg(value, ' ' ORDER BY key COLLATE "C" DESC) FROM raftable() `+
				"WHERE key LIKE '"+prefix+"%'")
			if got != one.want || len(s.warnings) > 0 {
				t.Errorf("%s: %s: %q with the notices %q, want %q", mode, sql, got, s.warnings, one.want)
			}
			do(t, c, "BEGIN; SELECT raftable_lock('order', 60000); COMMIT")
			_ = s.Close(t.Context())
		}
	}
}

// sendAs runs the statements in sql in one of the ways that clients use.
func sendAs(t *testing.T, s *session, mode, sql string) {
	t.Helper()
	if mode == "one string" {
		do(t, s.Conn, sql)
		return
	}

	var batch pgconn.Batch
	for i, text := range strings.Split(sql, ";") {
		switch mode {
		case "one by one":
			do(t, s.Conn, text)
		case "pipeline":
			batch.ExecParams(text, nil, nil, nil, nil)
		case "prepared":
			if _, err := s.PgConn().Prepare(t.Context(), fmt.Sprint(i), text, nil); err != nil {
				t.Fatal(err)
			}
			batch.ExecPrepared(fmt.Sprint(i), nil, nil, nil)
		}
	}

	if err := s.PgConn().ExecBatch(t.Context(), &batch).Close(); err != nil {
		t.Fatalf("%s, sent as %s, failed: %v", sql, mode, err)
	}
}
