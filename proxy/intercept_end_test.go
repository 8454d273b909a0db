package proxy

import (
	"context"
	"crypto/tls"
	"errors"
	"io"
	"net"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/sqlstate"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/wiretest"
)

// endless is the FROM clause of a statement that PostgreSQL would not finish in a reasonable time.
const endless = " FROM generate_series(1, 1000000) g, generate_series(1, 1000000) h"

// TestInterceptEndlessRows runs a statement with practically endless rows, each of which sets a key. The proxy must
// cancel the statement in PostgreSQL if the client cancels while a write is blocked, or if a write fails. The next
// statement must not be affected.
func TestInterceptEndlessRows(t *testing.T) {
	need.CI(t)
	t.Parallel()
	pg := sharedPostgres(t)
	table := wiretest.NewTable()
	waiting := make(chan struct{}, 1)
	table.Block = func(ctx context.Context) error {
		select {
		case waiting <- struct{}{}:
		default:
		}
		<-ctx.Done()
		return &sqlstate.Error{State: "57014", Message: "canceling statement due to user request"}
	}
	_, addr := startProxy(t, Config{Upstream: pg.Addr(), Table: table, Logger: testLogger(t)})
	w := dialWire(t, addr)

	w.send(query("SELECT raftable('k' || g, 'v', 3600000)" + endless))
	<-waiting
	cancelRequest(t, addr, w.key)
	expectEnd(t, w, "57014")
	w.expect("SELECT 1", `D "1"`)

	table.Unblock()
	w.send(query("SELECT raftable(CASE WHEN g < 1000 THEN NULL ELSE 'k' END, 'v')" + endless))
	expectEnd(t, w, "22004")

	w.expect("BEGIN", "Z T")
	w.send(query("SELECT raftable(NULL, 'v'), g" + endless))
	expectEnd(t, w, "22004")
	w.expect("SELECT 1", `C="25P02"`)
	w.expect("ROLLBACK", "Z I")
	w.expect("SELECT pg_sleep(0.01)::text", `D ""`)
}

// TestPrepareInterceptsNothing runs the SQL command PREPARE, in both protocols, for a statement that sets keys. PREPARE
// must leave cancel.intercepting false. That flag means that both the proxy and PostgreSQL are working on a statement,
// as when the proxy performs writes for its result rows. If it stayed true, a later cancel request for a set that waits
// in the proxy would also be forwarded to PostgreSQL.
func TestPrepareInterceptsNothing(t *testing.T) {
	t.Parallel()
	pg := sharedPostgres(t)
	srv, addr := startProxy(t, Config{Upstream: pg.Addr(), Table: wiretest.NewTable(), Logger: testLogger(t)})
	w := dialWire(t, addr)
	w.expect("PREPARE a AS SELECT raftable($1, $2)", "C PREPARE")
	w.run(&script{
		lines: []string{
			`> parse "" "PREPARE b AS SELECT raftable($1, $2)"`, `> bind "" ""`, `> execute ""`, "> sync", "> wait",
		},
	})
	if s := srv.onlySession(t); s.is(func() bool { return s.cancel.intercepting }) {
		t.Error("the session is in the state for intercepted rows")
	}
}

// expectEnd reads up to ReadyForQuery. One of the messages must be an error with the given code.
func expectEnd(t *testing.T, w *wireConn, code string) {
	t.Helper()
	w.deadline()
	found := false
	for {
		typ, body, err := w.read()
		if err != nil {
			t.Fatal(err)
		}
		found = found || (typ == 'E' && strings.Contains(string(body), "C"+code+"\x00"))
		if typ == 'Z' {
			break
		}
	}

	if !found {
		t.Fatalf("the response has no error %s", code)
	}
}

// TestTLSStreamsEnd checks that the client receives a close_notify alert, whether the client or the server ends the
// session. The alert lets the client distinguish the end of the stream from a truncation.
func TestTLSStreamsEnd(t *testing.T) {
	t.Parallel()
	ca := newCA(t)
	cert := ca.issue("both", "127.0.0.1")
	pg := pgtest.New(t, pgtest.Options{})
	_, addr := startProxy(t, Config{
		Upstream: pg.Addr(), Table: wiretest.NewTable(), Logger: testLogger(t),
		Access: Access{ClientTLS: cert.clientTLS(ClientTLSAllow)},
	})

	for _, last := range [][]byte{{'X', 0, 0, 0, 4}, query("SELECT pg_terminate_backend(pg_backend_pid())")} {
		c, err := net.Dial("tcp", addr)
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		_ = c.SetDeadline(time.Now().Add(wireTimeout))

		if _, err := c.Write(requestTLS); err != nil {
			t.Fatal(err)
		}
		if _, err := io.ReadFull(c, make([]byte, 1)); err != nil {
			t.Fatal(err)
		}

		s := tls.Client(c, &tls.Config{InsecureSkipVerify: true})
		if _, err := s.Write(append(startWire(3<<16), last...)); err != nil {
			t.Fatal(err)
		}
		if said, err := io.ReadAll(s); err != nil || errors.Is(err, io.ErrUnexpectedEOF) || len(said) == 0 {
			t.Errorf("after %q: read %d bytes, %v; want data and an orderly end", last, len(said), err)
		}
	}
}

// TestServerEndsDuringIntercept checks that a session ends if its backend is terminated while the proxy performs the
// writes of the statement's result rows. Once the write in progress has ended, the client gets 57P01, as without a
// proxy. If the result is large, the client may get no error, because a backend that is blocked in sending rows exits
// without sending one.
func TestServerEndsDuringIntercept(t *testing.T) {
	need.CI(t)
	t.Parallel()
	pg := pgtest.New(t, pgtest.Options{})
	admin := dialWire(t, pg.Addr())
	const backend = " FROM pg_stat_activity WHERE application_name = 'terminated'"

	for _, c := range []struct {
		name string
		err  error
	}{{"the set succeeds", nil}, {"the set fails", &sqlstate.Error{State: "53400", Message: "the table is full"}}} {
		for _, text := range []string{
			"SELECT raftable('k', 'v', 3600000)" + endless,
			"SELECT 1; SELECT raftable('k' || g, 'v', 3600000)" + endless,
			"SELECT raftable('k' || g, 'v', 3600000) FROM generate_series(1, 3) g",
		} {
			t.Run(c.name+": "+text, func(t *testing.T) {
				table := wiretest.NewTable()
				waiting, goOn := make(chan struct{}), make(chan struct{})
				announce := sync.OnceFunc(func() { close(waiting) })
				table.Block = func(context.Context) error {
					announce()
					<-goOn
					return c.err
				}
				srv, addr := startProxy(t, Config{Upstream: pg.Addr(), Table: table, Logger: testLogger(t)})
				w := dialWire(t, addr, "application_name", "terminated")
				w.send(query(text))
				<-waiting

				admin.expect("SELECT count(pg_terminate_backend(pid))"+backend, `D "1"`)
				eventually(t, "the server process has ended", func() bool {
					return strings.Contains(admin.ask("SELECT count(*)"+backend), `D "0"`)
				})
				close(goOn)

				var said []string
				w.deadline()
				for {
					typ, body, err := w.read()
					if err != nil {
						if kind := errorKind(err); kind != "connection closed" {
							t.Errorf("the session ends with %s, want a closed connection", kind)
						}
						break
					}
					if typ == 'E' {
						said = append(said, regexp.MustCompile("\x00C([0-9A-Z]{5})\x00").FindStringSubmatch(string(body))[1])
					}
				}

				silentExit := len(said) == 0 && strings.HasSuffix(text, endless)
				if !silentExit && !slices.Equal(said, []string{"57P01"}) {
					t.Errorf("the errors are %q, want 57P01", said)
				}
				eventually(t, "the session has ended", func() bool { return srv.Sessions() == 0 })
			})
		}
	}
}

// TestExecuteOfProtocolStatement checks that the SQL command EXECUTE can run a statement with a call that was prepared
// with Parse, but fails with 0A000 if the call's key is a parameter.
func TestExecuteOfProtocolStatement(t *testing.T) {
	t.Parallel()
	pg := sharedPostgres(t)
	table := wiretest.NewTable()
	table.Put("k", "v")
	_, addr := startProxy(t, Config{Upstream: pg.Addr(), Table: table, Logger: testLogger(t)})
	w := dialWire(t, addr)
	w.run(&script{lines: []string{
		`> parse "local" "SELECT raftable($1)"`, `> parse "key" "SELECT raftable($1), length($2::text)"`,
		`> parse "other" "SELECT raftable('k'), length($1::text)"`, "> sync", "> wait",
	}})

	for _, c := range []struct{ text, want string }{
		{"EXECUTE other('abc')", `D "v" "3"`},
		{"EXECUTE other(raftable('k'))", `D "v" "1"`},
		{"EXECUTE key('k', 'abc')", `C="0A000"`},
		{"EXECUTE local('k')", `C="0A000"`},
		{"EXPLAIN ANALYZE EXECUTE key('k', 'abc')", `C="0A000"`},
		{"SELECT 1; EXECUTE key('k', 'abc')", `C="0A000"`},
		{"EXECUTE none('k')", `C="26000"`},
	} {
		w.expect(c.text, c.want)
		w.expect("SELECT raftable('k')", `D "v"`)
	}
}
