package proxy

import (
	"strings"
	"testing"

	"github.com/raftproxy/raftproxy/internal/testing/wiretest"
)

// TestListsWithoutValues checks that PostgreSQL receives no values for statements that use only the keys. The cases in
// testdata/sql/oracle/onlykeys.txt check that it receives the values wherever they matter.
func TestListsWithoutValues(t *testing.T) {
	t.Parallel()
	table := wiretest.NewTable()
	table.Put("a/1", strings.Repeat("v", 1000))
	table.Put("a/2", "v")
	table.Put("b/1", "v")
	srv, addr := startProxy(t, Config{Upstream: sharedPostgres(t).Addr(), Table: table})
	w := dialWire(t, addr)

	const users = "(VALUES ('1', 'x')) AS u (id, value)"
	for _, c := range []struct{ sql, want string }{
		{"SELECT count(*) FROM raftable()", `D "3"`},
		{"SELECT count(*) FROM raftable() WHERE key LIKE 'a/%'", `D "2"`},
		{"SELECT key FROM raftable() WHERE key LIKE '%/1'", `D "b/1"`},
		{"SELECT EXISTS (SELECT 1 FROM raftable() WHERE key LIKE 'a/%')", `D "t"`},
		{"SELECT EXISTS (SELECT * FROM raftable() WHERE key LIKE 'a/%')", `D "t"`},
		{"SELECT left(key, 1) AS prefix, count(*) FROM raftable() GROUP BY prefix ORDER BY prefix", `D "a" "2"`},
		{"SELECT key AS k FROM raftable() ORDER BY k LIMIT 100", `D "a/1"`},
		{"SELECT key AS value FROM raftable() ORDER BY value LIMIT 100", `D "a/1"`},
		{"SELECT min(k) FROM raftable() AS r (k, v)", `D "a/1"`},
		{"SELECT * FROM (SELECT key AS value FROM raftable()) AS s WHERE value = 'a/1'", `D "a/1"`},
		{"SELECT u.*, r.key FROM " + users + " JOIN raftable() r ON r.key = 'a/' || id", `D "1" "x" "a/1"`},
		{"SELECT value FROM " + users + " WHERE EXISTS (SELECT FROM raftable() WHERE key = 'a/' || id)", `D "x"`},
		{"SELECT count(*) FROM raftable() a JOIN raftable() b USING (key)", `D "3"`},
		{"COPY (SELECT count(*) FROM raftable()) TO STDOUT", "C COPY 1"},
		{"PREPARE p AS SELECT count(*) FROM raftable(); EXECUTE p", `D "3"`},
		{"SELECT raftable(key, NULL) FROM raftable() WHERE key LIKE 'a/%'", "C SELECT 2"},
	} {
		before := srv.Counts().TableBytes
		w.expect(c.sql, c.want)
		if sent := srv.Counts().TableBytes - before; sent == 0 || sent > 100 {
			t.Errorf("%s: PostgreSQL has received %d bytes of the table, want only keys", c.sql, sent)
		}
	}
}
