package proxy

import (
	"context"
	"net"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/raftproxy/raftproxy/internal/change"
	"github.com/raftproxy/raftproxy/internal/postgres/pgwire"
	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/sqlstate"
	"github.com/raftproxy/raftproxy/internal/testing/wiretest"
)

func startTable(t *testing.T, cfg Config) (table *wiretest.Table, addr string) {
	table = wiretest.NewTable()
	cfg.Upstream = pgtest.New(t, pgtest.Options{Config: []string{"max_prepared_transactions = 1"}}).Addr()
	cfg.Table = table
	_, addr = startProxy(t, cfg)
	return table, addr
}

// stalledTable is a table whose Commit signals on one channel that it has begun, and then waits for its result on
// another.
type stalledTable struct {
	*wiretest.Table
	began chan struct{}
	ends  chan error
}

func (s stalledTable) Commit(ctx context.Context, writes []change.Pair, holder uint64) error {
	done := make(chan error, 1)
	go func() {
		s.began <- struct{}{}
		err := <-s.ends
		if err != nil {
			writes = nil
		}
		_ = s.Table.Commit(ctx, writes, holder)
		done <- err
	}()
	select {
	case err := <-done:
		return err
	case <-ctx.Done():
		return change.ErrOverdue
	}
}

// TestCommitWithoutGroup checks that COMMIT succeeds with a warning if the Raft group becomes unavailable between
// raftable_on_commit() and the commit. The proxy keeps trying to apply the write, and the transaction's raftable_lock()
// must stay held until then.
func TestCommitWithoutGroup(t *testing.T) {
	t.Parallel()
	table := stalledTable{wiretest.NewTable(), make(chan struct{}), make(chan error)}
	_, addr := startProxy(t, Config{Upstream: pgtest.New(t, pgtest.Options{}).Addr(), Table: table, SetTimeout: time.Hour})
	w, other := dialWire(t, addr), dialWire(t, addr)

	commit := func(statements string) {
		w.expect("BEGIN; SELECT raftable_lock('l', 60000); "+statements, "Z T")
		w.send(query("COMMIT"))
		<-table.began
	}
	expectWarning := func(text string) {
		t.Helper()
		got := w.begin()
		if len(got) < 3 || !strings.HasPrefix(got[0], `N S="WARNING" C="01000"`) || !strings.Contains(got[0], text) ||
			got[1] != "C COMMIT" {
			t.Fatalf("got %q, want a warning with %q, and COMMIT", got, text)
		}
	}

	for _, c := range []struct{ value, statements string }{
		{"cancel", "SELECT raftable_on_commit('k', 'cancel')"},
		{"setting", "SET LOCAL raftable.timeout = '50ms'; SELECT raftable_on_commit('k', 'setting')"},
		{"argument", "SELECT raftable_on_commit('k', 'argument', 50)"},
	} {
		commit(c.statements)
		if c.value == "cancel" {
			cancelRequest(t, addr, w.key)
		}
		expectWarning("keeps trying")
		other.expect("SELECT 1; SELECT raftable_lock('l', 0)", "55P03")
		table.ends <- nil
		other.expect("SELECT raftable_lock('l', 60000); SELECT raftable('k')", c.value)
	}

	commit("SELECT raftable_on_commit('k', 'lost')")
	table.ends <- &sqlstate.Error{State: "53400", Message: "the table is full"}
	expectWarning("have failed: the table is full")
}

// TestCommitOfLostClient checks that a commit's writes are applied although the client disconnects while PostgreSQL
// commits. It also runs behind a pooler, which drops the responses as soon as its own client has left.
func TestCommitOfLostClient(t *testing.T) {
	t.Parallel()
	server := pgtest.New(t, pgtest.Options{}).Addr()
	other := dialWire(t, server)
	//nolint:lll // raw string
	other.expect(`CREATE TABLE t (k text);
CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN LOOP BEGIN
	PERFORM pg_advisory_xact_lock(1); RAISE NOTICE ''done''; RETURN NULL; EXCEPTION WHEN query_canceled THEN END; END LOOP; END';
CREATE CONSTRAINT TRIGGER slow AFTER INSERT ON t INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION slow()`,
		"CREATE TRIGGER")

	withoutSync := slices.Concat(pgwire.NewParse("", "COMMIT"),
		pgwire.AppendBind(nil, nil, nil, &pgwire.BindMessage{}, nil), executeUnnamed)
	for path, upstream := range map[string]string{"direct": server, "pooler": startPooler(t, server)} {
		table := wiretest.NewTable()
		_, addr := startProxy(t, Config{Upstream: upstream, Table: table})
		var rolledBack []string
		for how, last := range map[string][]byte{
			"reset":     pgwire.NewQuery("COMMIT"),
			"close":     pgwire.NewQuery("COMMIT"),
			"Terminate": append(pgwire.NewQuery("COMMIT"), pgwire.New(pgwire.Terminate, nil)...),
			"no Sync":   withoutSync,
		} {
			commits := func(key string) bool {
				w := dialWire(t, addr)
				other.expect("SELECT pg_advisory_lock(1)", "C SELECT 1")
				w.expect("BEGIN; INSERT INTO t VALUES ('"+key+"') RETURNING raftable_on_commit(k, 'v')", "Z T")
				if _, err := w.c.Write(last); err != nil {
					t.Fatal(err)
				}

				eventually(t, "COMMIT waits", func() bool {
					return strings.Contains(other.ask("SELECT count(*) FROM pg_locks WHERE NOT granted"), `D "1"`)
				})
				if how == "reset" {
					_ = w.c.(*net.TCPConn).SetLinger(0)
				}
				_ = w.c.Close()
				// Give the proxy time to notice the disconnect. A slow proxy can hide a bug here, but cannot cause a
				// false failure.
				time.Sleep(50 * time.Millisecond)
				other.expect("SELECT pg_advisory_unlock(1)", `D "t"`)
				return strings.Contains(other.ask("BEGIN; LOCK t; SELECT k FROM t; COMMIT"), key)
			}

			// Retry until a transaction commits. When the client disconnects, the proxy cancels the COMMIT, and the
			// trigger usually catches that cancellation. But PostgreSQL signals a backend twice for each cancel
			// request, and the second signal may arrive outside the trigger's exception block.
			key := path + ", " + how
			for attempt := 1; !commits(key); attempt++ {
				if attempt == 10 {
					t.Fatalf("%s: PostgreSQL has rolled back all %d transactions", key, attempt)
				}
				rolledBack = append(rolledBack, key)
				key += "+"
			}
			eventually(t, key+": the key is set", func() bool { return table.Rows()[key] == "v" })
		}

		for _, key := range rolledBack {
			if _, ok := table.Rows()[key]; ok {
				t.Errorf("%s: the key is set, although its transaction was rolled back", key)
			}
		}
	}
}

// TestFailedCallOnReplicationConnection checks that a failed call rolls back its statement on a replication connection,
// where the proxy can send the statement only as a simple query.
func TestFailedCallOnReplicationConnection(t *testing.T) {
	t.Parallel()
	table, addr := startTable(t, Config{})
	w := dialWire(t, addr, "replication", "database")
	w.expect("CREATE TABLE t (k text)", "C CREATE TABLE")
	w.expect("INSERT INTO t VALUES (NULL) RETURNING raftable_on_commit(k, 'v')", "22004")
	w.expect("INSERT INTO t VALUES (NULL) RETURNING raftable(k, 'v')", "22004")
	w.expect("SELECT raftable_on_commit(CASE WHEN g < 2000 THEN 'early' END, 'v'), repeat('x', 4000) "+
		"FROM generate_series(1, 2000) g", "22004")
	w.expect("SELECT raftable_lock(k) FROM (VALUES ('l')) AS v(k)", "25P01")
	w.expect("INSERT INTO t VALUES ('k') RETURNING raftable_on_commit(k, 'v')", "Z I")
	w.expect("SELECT count(*) FROM t", `D "1"`)
	if rows := table.Rows(); len(rows) != 1 || rows["k"] != "v" {
		t.Errorf("the table has %v, want only k", rows)
	}
}

func TestOnCommitRefusals(t *testing.T) {
	t.Parallel()
	table, addr := startTable(t, Config{InspectLimit: 64 << 10})
	// All subtests share one session, so each commit also shows that the earlier refusals have left no writes behind.
	w := dialWire(t, addr)
	expectNoKeys := func(t *testing.T) {
		t.Helper()
		if rows := table.Rows(); len(rows) > 0 {
			t.Errorf("the table has %d keys, want none", len(rows))
		}
	}

	t.Run("limits of keys and writes", func(t *testing.T) {
		w.t = t
		w.expect("SELECT raftable_on_commit('k', 'v'); SELECT raftable_on_commit(repeat('k', 513), 'v')", "22001")
		w.expect("SELECT raftable_on_commit('k' || g, 'v') FROM generate_series(1, 10001) g", "54000")
		w.expect("SELECT raftable_on_commit('a', repeat('v', 600000)); SELECT raftable_on_commit('b', repeat('v', 600000))",
			"54000")
		expectNoKeys(t)
	})

	t.Run("ROLLBACK TO in an unparsed query string", func(t *testing.T) {
		w.t = t
		w.expect("BEGIN; SAVEPOINT a; SELECT raftable_on_commit('k', 'v'); SAVEPOINT b", "Z T")
		w.expect("ROLLBACK TO a; COMMIT"+strings.Repeat(" ", 64<<10), "C COMMIT")
		w.expect("BEGIN; SAVEPOINT a; SELECT raftable_on_commit('k', 'v'); SAVEPOINT b", "Z T")
		w.expect("ROLLBACK TO b; ROLLBACK TO a; SELECT '; commit'"+strings.Repeat(" ", 64<<10), "Z T")
		w.expect("COMMIT", "C COMMIT")
		w.expect("BEGIN; SAVEPOINT a; SELECT raftable_on_commit('k', 'v')", "Z T")
		w.expect("SAVEPOINT b; ROLLBACK TO a; COMMIT; SELECT "+strings.Repeat("(", 1000)+"1"+strings.Repeat(")", 1000),
			"C COMMIT")
		expectNoKeys(t)
	})

	t.Run("PREPARE TRANSACTION", func(t *testing.T) {
		w.t = t
		w.expect("ROLLBACK; BEGIN; SELECT raftable_on_commit('k', 'v')", "Z T")
		w.expect("PREPARE TRANSACTION 'x'", "cannot PREPARE a transaction that has called raftable_on_commit()")
		expectNoKeys(t)
	})

	t.Run("COMMIT in an unparsed query string", func(t *testing.T) {
		w.t = t
		w.expect("BEGIN; SELECT raftable_on_commit('k', 'v')", "Z T")
		w.expect("SAVEPOINT a; RELEASE a; COMMIT"+strings.Repeat(" ", 64<<10), "C COMMIT")
		if got := table.Rows()["k"]; got != "v" {
			t.Errorf("after a large query string with COMMIT, k is %q, want v", got)
		}
	})
}
