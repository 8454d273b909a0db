package proxy

import (
	"net"
	"path/filepath"
	"strings"
	"testing"

	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/testing/wiretest"
)

// TestClientDisconnects checks what becomes of a set if the client disconnects while the server is still evaluating the
// preceding rows or statements. With client_connection_check_interval, the server soon ends the statement, and nothing
// is set. Without it, the statement completes and sets its key.
func TestClientDisconnects(t *testing.T) {
	needClientCheck(t)
	t.Parallel()
	pg := pgtest.New(t, pgtest.Options{})
	table := wiretest.NewTable()
	_, addr := startProxy(t, Config{Upstream: pg.Addr(), Table: table, Logger: testLogger(t)})
	control := dialWire(t, pg.Addr())
	control.expect("SET client_connection_check_interval = 100; RESET client_connection_check_interval", "C RESET")

	left := func(name string) string {
		return control.ask("SELECT count(*) FROM pg_stat_activity WHERE application_name = '" + name +
			"' AND query LIKE '%pg_sleep%'")
	}
	for _, c := range []struct{ name, text string }{
		{"intercept", "SELECT pg_sleep(%), raftable('intercept', 'x') FROM generate_series(1, 1)"},
		{"string", "SELECT pg_sleep(%); SELECT raftable('string', 'x')"},
	} {
		t.Run(c.name, func(t *testing.T) {
			w := dialWire(t, addr, "application_name", c.name, "options", "-c client_connection_check_interval=50")
			w.send(query(strings.Replace(c.text, "%", "3600", 1)))
			eventually(t, "the statement runs", func() bool { return strings.Contains(left(c.name), `D "1"`) })
			w.c.Close()
			eventually(t, "the server has ended the statement", func() bool { return strings.Contains(left(c.name), `D "0"`) })
			if rows := table.Rows(); len(rows) > 0 {
				t.Errorf("the table has %v, want no keys", rows)
			}
		})
	}

	t.Run("to the end", func(t *testing.T) {
		w := dialWire(t, addr, "application_name", "end")
		w.send(query("SELECT pg_sleep(0.5), raftable('end', 'x') FROM generate_series(1, 1)"))
		eventually(t, "the statement runs", func() bool { return strings.Contains(left("end"), `D "1"`) })
		w.c.Close()
		eventually(t, "the key is set", func() bool { return table.Rows()["end"] == "x" })
	})
}

// TestLocksAfterFailedWrite tests a session that learns from a failed socket write that its client has left. The proxy
// must release the session's locks at once, without the lockGrace delay. It must keep them only if the client has
// already sent a COMMIT, which may still succeed.
func TestLocksAfterFailedWrite(t *testing.T) {
	t.Parallel()
	pg := pgtest.New(t, pgtest.Options{})
	dialWire(t, pg.Addr()).succeed(query(`CREATE TABLE slow (n int);
		CREATE FUNCTION sleep() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(3600); RETURN NULL; END';
		CREATE CONSTRAINT TRIGGER sleep AFTER INSERT ON slow INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION sleep()`))

	for name, c := range map[string]struct {
		statement string
		last      []byte
		keepsLock bool
	}{
		"row":    {"INSERT INTO slow VALUES (1)", query("SELECT 1"), false},
		"write":  {"SELECT raftable_on_commit('k', 'v')", query("SELECT 1"), false},
		"commit": {"INSERT INTO slow VALUES (1)", join(query("SELECT 1"), query("COMMIT")), true},
	} {
		t.Run(name, func(t *testing.T) {
			table := &lockTable{Table: wiretest.NewTable()}
			srv, _ := startProxy(t, Config{Upstream: pg.Addr(), Table: table, SetTimeout: wireTimeout})
			l, err := net.Listen("unix", filepath.Join(t.TempDir(), "s"))
			if err != nil {
				t.Fatal(err)
			}
			serveOn(t, srv, l)

			w := dialWire(t, l.Addr().String())
			for _, text := range []string{"BEGIN", "SELECT raftable_lock('" + name + "')", c.statement} {
				w.succeed(query(text))
			}

			// On a unix socket, this makes the proxy's writes fail, but its reads see no EOF.
			if err := w.c.(*net.UnixConn).CloseRead(); err != nil {
				t.Fatal(err)
			}
			w.send(c.last)

			eventually(t, "the session has ended", func() bool { return srv.Sessions() == 0 })
			if held := table.holders() != nil; held != c.keepsLock {
				t.Errorf("the lock is held: %t, want %t", held, c.keepsLock)
			}
		})
	}
}

func needClientCheck(t *testing.T) {
	t.Helper()
	if pgtest.Version(t) < 14 {
		t.Skip("client_connection_check_interval needs PostgreSQL 14")
	}
}
