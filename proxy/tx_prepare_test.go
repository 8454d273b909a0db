package proxy

import (
	"strings"
	"testing"

	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/testing/wiretest"
)

// TestPrepareWithLock checks that a transaction with a lock cannot be prepared, because the group would release the
// lock while the transaction can still commit.
func TestPrepareWithLock(t *testing.T) {
	t.Parallel()
	pg := pgtest.New(t, pgtest.Options{Config: []string{"max_prepared_transactions = 1"}})
	_, addr := startProxy(t, Config{Upstream: pg.Addr(), Table: wiretest.NewTable(), SetTimeout: wireTimeout})
	w := dialWire(t, addr)

	const lock, prepare = "SELECT raftable_lock('job')", "PREPARE TRANSACTION 'p'"
	for _, statements := range [][]string{
		{"BEGIN", lock, prepare},
		{"BEGIN", "SELECT raftable_try_lock('job')", "SELECT 1", prepare},
		{"BEGIN", "SAVEPOINT s", lock, "ROLLBACK TO s", prepare},
		{"BEGIN", lock, "SAVEPOINT s", "ROLLBACK TO s", prepare},
	} {
		for protocol, encode := range bothProtocols {
			for separate := range statements { // the number of statements that precede the last request group
				for _, sql := range statements[:separate] {
					w.succeed(encode(sql).messages)
				}

				said := strings.Join(w.request(encode(statements[separate:]...).messages), "\n")
				if !strings.Contains(said, `C="0A000" M="cannot PREPARE a transaction that holds a raftable lock"`) {
					t.Fatalf("%q, %s protocol, %d separate: got\n%s\nwant 0A000", statements, protocol, separate, said)
				}
				w.expect("SELECT count(*) FROM pg_prepared_xacts", `D "0"`)
			}
		}
	}

	w.succeed(query("BEGIN; " + lock + "; COMMIT; BEGIN; " + prepare))
	w.succeed(query("COMMIT PREPARED 'p'"))
}
