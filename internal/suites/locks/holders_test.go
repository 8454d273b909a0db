package locks

import (
	"cmp"
	"context"
	"errors"
	"net"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgproto3"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/testing/e2e"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/poll"
)

// sendQuery sends a query string and returns the connection, which the caller can close without a cancel request.
func sendQuery(conn *pgconn.PgConn, sql string) (*net.TCPConn, error) {
	if err := conn.SyncConn(context.Background()); err != nil { // pgconn may still read in the background
		return nil, err
	}
	c, err := conn.Hijack()
	if err != nil {
		return nil, err
	}
	c.Frontend.Send(&pgproto3.Query{String: sql})
	return c.Conn.(*net.TCPConn), c.Frontend.Flush()
}

// gate is the key of an advisory lock that a test holds in order to block other transactions.
const gate = "7"

// blocked returns a query that counts the transactions that are waiting for an advisory lock. If atGate is "true", it
// counts those that wait for the test's own lock (see gate). If it is "false", it counts those that wait for any other
// advisory lock, such as the one that raftable_lock takes.
func blocked(atGate string) string {
	return "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND NOT granted AND (classid = 0 AND objid = " +
		gate + ") = " + atGate
}

// newLockGroup starts a group whose nodes share a PostgreSQL server, and connects to this server. config lists
// additional server settings.
func newLockGroup(t *testing.T, config ...string) (*group.Group, e2e.Session) {
	t.Helper()
	g := e2e.NewGroup(t, group.Options{
		Nodes: 3, OneServer: true, Postgres: pgtest.Options{Config: append(config, "max_prepared_transactions = 10")},
		Args: func(*group.Node) []string { return []string{"--drain-timeout", "1s"} },
	})
	server := e2e.ConnectTo(t, g.Nodes()[0].Postgres.URL())
	server.Run("CREATE TABLE jobs (who text)")
	return g, server
}

// TestOneHolder checks that a lock has only one holder even if the holder's client or node fails while PostgreSQL still
// executes its last query string. The next transaction must acquire the lock only after PostgreSQL has ended the first
// one.
func TestOneHolder(t *testing.T) {
	need.CI(t)
	t.Parallel()
	g, server := newLockGroup(t)
	at, other := g.Nodes()[0], g.Nodes()[1]
	kill := func(*net.TCPConn) error { return at.Kill() }
	for _, tc := range []struct {
		name   string
		checks string // client_connection_check_interval of the server
		begin  string // SQL that begins the transaction and acquires the lock; "" for the default
		fault  func(client *net.TCPConn) error
		want   string // outcome of the transaction; "" if it depends on timing
	}{
		{name: "the client closes its connection", fault: func(c *net.TCPConn) error { return c.Close() }},
		{
			name:  "the client resets its connection",
			fault: func(c *net.TCPConn) error { return errors.Join(c.SetLinger(0), c.Close()) },
		},
		{name: "the node is terminated", fault: func(*net.TCPConn) error { return at.Signal(syscall.SIGTERM) }},
		{name: "the node is killed", fault: kill, want: "aborted"},
		{
			name: "the node is killed after ROLLBACK TO", fault: kill, want: "aborted",
			begin: "BEGIN; SAVEPOINT s; SELECT raftable_lock('job', 60000); ROLLBACK TO s",
		},
		{
			name:   "the node is killed, and PostgreSQL rarely checks its clients",
			fault:  kill,
			checks: "10min",
			want:   "committed",
		},
		{
			name:  "the node is suspended",
			fault: func(*net.TCPConn) error { return at.Signal(syscall.SIGSTOP) },
			want:  "committed",
		},
	} {

		t.Run(tc.name, func(t *testing.T) {
			server := e2e.Session{T: t, Conn: server.Conn}
			server.AlterSystem("client_connection_check_interval", cmp.Or(tc.checks, "0"))
			server.Run("SELECT pg_advisory_lock(" + gate + ")")

			a, b := e2e.ConnectTo(t, at.URL()), e2e.ConnectTo(t, other.URL())
			if tc.begin == "" {
				tc.begin = "BEGIN; SELECT raftable_lock('job', 60000)"
			}
			a.Run(tc.begin)
			id := a.Run("INSERT INTO jobs VALUES ('a'); SELECT pg_current_xact_id()")
			client, err := sendQuery(a.PgConn(), "SELECT pg_advisory_xact_lock("+gate+"); COMMIT")
			if err != nil {
				t.Fatal(err)
			}
			defer func() { _ = client.Close() }()
			e2e.WaitForOutput(t, at.Postgres.URL(), blocked("true"), "1")
			if err := tc.fault(client); err != nil {
				t.Fatal(err)
			}

			b.Run("BEGIN")
			acquired := b.Start("SELECT raftable_lock('job', 80000)")
			closed := true
			poll.For(t, "the next transaction has the lock", func() error {
				select {
				case err := <-acquired:
					if err != nil {
						t.Fatal(err)
					}
					return nil
				default:
				}
				if closed && server.Run(blocked("false")) != "0" { // the group has granted the lock, and b now waits in PostgreSQL
					server.Run("SELECT pg_advisory_unlock(" + gate + ")")
					closed = false
				}
				return errors.New("it waits")
			})

			got := b.Run("SELECT pg_xact_status('" + id + "')")
			if got == "in progress" || (tc.want != "" && got != tc.want) {
				t.Errorf("the previous transaction is %s, want %s", got, tc.want)
			}
			b.Run("COMMIT")
			if closed {
				server.Run("SELECT pg_advisory_unlock(" + gate + ")")
			}
			if err := errors.Join(at.Kill(), at.Start(t.Context()), at.WaitReady(t.Context())); err != nil {
				t.Fatal(err)
			}
		})
	}
}

// TestLockRelease checks that a lock is free after the end of its transaction, and not before.
func TestLockRelease(t *testing.T) {
	need.CI(t)
	t.Parallel()
	g, _ := newLockGroup(t)
	at, other := g.Nodes()[0], g.Nodes()[1]
	for _, tc := range []struct {
		sql  string
		code string // SQLSTATE of the expected error, or ""
		held bool
	}{
		{sql: "COMMIT AND CHAIN"},
		{sql: "ROLLBACK AND CHAIN"},
		{sql: "ROLLBACK; BEGIN"},
		{sql: "COMMIT; BEGIN"},
		{sql: "END; SELECT 1; BEGIN"},
		{sql: "SET LOCAL idle_in_transaction_session_timeout = '100ms'"},
		{sql: "COMMIT; SELECT 1/0", code: "22012"},
		{sql: "SELECT 1/0", code: "22012", held: true},
		{sql: "SAVEPOINT s; SELECT 1; ROLLBACK TO s", held: true},
		{sql: "DO $$ BEGIN COMMIT; END $$", code: "2D000", held: true},
	} {
		t.Run(tc.sql, func(t *testing.T) {
			a := e2e.ConnectTo(t, at.URL())
			a.Run("BEGIN; SELECT raftable_lock('job', 60000)")
			if _, err := a.Try(tc.sql); tc.code != "" {
				e2e.WantCode(t, err, tc.code)
			} else if err != nil {
				t.Fatal(err)
			}
			if tc.held {
				_, err := e2e.ConnectTo(t, other.URL()).Try("BEGIN; SELECT raftable_lock('job', 0)")
				e2e.WantCode(t, err, "55P03")
				a.Run("ROLLBACK")
			}
			e2e.ConnectTo(t, other.URL()).Run("BEGIN; SELECT raftable_lock('job', 60000); COMMIT")
		})
	}

	t.Run("PREPARE TRANSACTION", func(t *testing.T) {
		a, b := e2e.ConnectTo(t, at.URL()), e2e.ConnectTo(t, other.URL())
		a.Run("BEGIN; SELECT raftable_lock('job', 60000)")
		_, err := a.Try("PREPARE TRANSACTION 'job'")
		e2e.WantCode(t, err, "0A000")

		// A transaction that an earlier version has prepared may still hold the lock's advisory lock.
		a.Run("BEGIN; SELECT pg_advisory_xact_lock(('x' || encode(sha256('job'), 'hex'))::bit(64)::bigint)")
		a.Run("INSERT INTO jobs VALUES ('prepared')")
		a.Run("PREPARE TRANSACTION 'job'")
		poll.For(t, "the group releases the lock", func() error {
			_, err := b.Try("BEGIN; SELECT raftable_lock('job', 0)")
			b.Run("ROLLBACK")
			var e *pgconn.PgError
			if !errors.As(err, &e) || e.Code != "55P03" {
				t.Fatalf("got %v, want 55P03", err)
			}
			if !strings.Contains(e.Detail, "prepared for two-phase commit") {
				return errors.New(e.Detail)
			}
			return nil
		})

		b.Run("BEGIN")
		acquired := b.Start("SELECT raftable_lock('job', 80000)")
		e2e.WaitForOutput(t, at.Postgres.URL(), blocked("false"), "1")
		a.Run("COMMIT PREPARED 'job'")
		if err := <-acquired; err != nil {
			t.Fatal(err)
		}
		if n := b.Run("SELECT count(*) FROM jobs WHERE who = 'prepared'"); n != "1" {
			t.Errorf("got %s rows of the previous transaction, want 1", n)
		}
		b.Run("COMMIT")
	})

	t.Run("another code than 55P03 if nobody holds the lock", func(t *testing.T) {
		for i := range 50 {
			_, err := e2e.ConnectTo(t, at.URL()).Try("BEGIN; SELECT raftable_lock('free/" + strconv.Itoa(i) + "', 1)")
			var e *pgconn.PgError
			if errors.As(err, &e) && e.Code == "55P03" {
				t.Fatalf("a free lock: got %v (%s), want no 55P03", err, e.Detail)
			}
		}
	})

	t.Run("no snapshot", func(t *testing.T) {
		a, b := e2e.ConnectTo(t, at.URL()), e2e.ConnectTo(t, other.URL())
		a.Run("BEGIN")
		a.Run("SELECT raftable_lock('job', 60000)")
		b.Run("BEGIN")
		pid := b.Run("SELECT pg_backend_pid()")
		acquired := b.Start("SELECT raftable_lock('job', 80000)")
		const idle = "SELECT count(*) FROM pg_stat_activity WHERE state = 'idle in transaction' AND backend_xmin IS NULL " +
			"AND query <> 'SELECT pg_backend_pid()'"
		e2e.WaitForOutput(t, at.Postgres.URL(), idle+" AND pid = "+pid, "1")
		e2e.WaitForOutput(t, at.Postgres.URL(), idle, "2")
		a.Run("COMMIT")
		if err := <-acquired; err != nil {
			t.Error(err)
		}
		b.Run("COMMIT")
	})
}

// TestWaitForLock checks that a wait for a lock ends promptly when the backend is terminated, the client disconnects, a
// statement or transaction timeout expires, or a cancel request arrives. The wait must not count as idle time for
// idle_in_transaction_session_timeout.
func TestWaitForLock(t *testing.T) {
	need.CI(t)
	t.Parallel()
	g, server := newLockGroup(t)
	at := g.Nodes()[0]
	holder := e2e.ConnectTo(t, at.URL())
	holder.Run("BEGIN; SELECT raftable_lock('job', 0)")
	const idle = "SELECT query = 'SELECT pg_backend_pid()' FROM pg_stat_activity WHERE pid = "
	const gone = "SELECT count(*) FROM pg_stat_activity WHERE pid = "

	for _, tc := range []struct{ name, setting, value, limit, code string }{
		{name: "the server ends the session", limit: "600000", code: "57P01"},
		{name: "the client disconnects", setting: "client_connection_check_interval", value: "700ms", limit: "600000"},
		{name: "statement_timeout", setting: "statement_timeout", value: "700ms", limit: "600000", code: "57014"},
		{name: "transaction_timeout", setting: "transaction_timeout", value: "3s", limit: "600000", code: "25P04"},
		{
			name: "a transaction that waits is not idle", setting: "idle_in_transaction_session_timeout", value: "4s",
			limit: "9000", code: "55P03",
		},
	} {
		t.Run(tc.name, func(t *testing.T) {
			a := e2e.ConnectTo(t, at.URL())
			if tc.setting != "" {
				if server.Run("SELECT count(*) FROM pg_settings WHERE name = '"+tc.setting+"'") == "0" {
					t.Skip("this version of PostgreSQL has no " + tc.setting)
				}
				a.Run("SET " + tc.setting + " = '" + tc.value + "'")
			}

			a.Run("BEGIN")
			pid := a.Run("SELECT pg_backend_pid()")
			call := "SELECT raftable_lock('job', " + tc.limit + ")"
			if tc.code == "" {
				client, err := sendQuery(a.PgConn(), call)
				if err != nil {
					t.Fatal(err)
				}
				e2e.WaitForOutput(t, at.Postgres.URL(), idle+pid, "f")
				if err := client.Close(); err != nil {
					t.Fatal(err)
				}
				e2e.WaitForOutput(t, at.Postgres.URL(), gone+pid, "0")
				return
			}

			waits := a.Start(call)
			if tc.setting == "" {
				e2e.WaitForOutput(t, at.Postgres.URL(), idle+pid, "f")
				server.Run("SELECT pg_terminate_backend(" + pid + ")")
			}
			e2e.WantCode(t, <-waits, tc.code)
		})
	}

	t.Run("a cancel request reaches another node", func(t *testing.T) {
		a := e2e.ConnectTo(t, at.URL())
		a.Run("BEGIN")
		pid := a.Run("SELECT pg_backend_pid()")
		waits := a.Start("SELECT raftable_lock('job', 600000)")
		e2e.WaitForOutput(t, at.Postgres.URL(), idle+pid, "f")
		a.CancelThrough(g.Nodes()[1], waits)
	})
}

// TestLostInCommit makes a transaction lose its lock while its COMMIT waits for a synchronous standby. The client must
// get 08007 (outcome unknown), because the transaction does commit.
func TestLostInCommit(t *testing.T) {
	need.CI(t)
	t.Parallel()
	// Set synchronous_standby_names at startup. After a reload, it would take effect only once the checkpointer had
	// read it.
	g, _ := newLockGroup(t, "synchronous_standby_names = 'nobody'", "synchronous_commit = off")
	at := g.Nodes()[0]
	a := e2e.ConnectTo(t, at.URL())
	a.Run("SET synchronous_commit = on; BEGIN; SELECT raftable_lock('job', 0)")
	id := a.Run("INSERT INTO jobs VALUES ('a'); SELECT pg_current_xact_id()")
	committed := a.Start("COMMIT")
	e2e.WaitForOutput(t, at.Postgres.URL(), "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'", "1")

	for _, sig := range []syscall.Signal{syscall.SIGSTOP, syscall.SIGCONT} {
		for _, n := range g.Nodes()[1:] {
			if err := n.Signal(sig); err != nil {
				t.Fatal(err)
			}
		}
		if sig == syscall.SIGSTOP {
			e2e.WantCode(t, <-committed, "08007")
		}
	}
	e2e.WaitForOutput(t, at.Postgres.URL(), "SELECT pg_xact_status('"+id+"')", "committed")
}
