package proxy

import (
	"context"
	"flag"
	"fmt"
	"math/rand/v2"
	"net"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/raftproxy/raftproxy/internal/holder"
	"github.com/raftproxy/raftproxy/internal/postgres/pgwire"
	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/wiretest"
)

var departures = flag.Int("departures", 96, "number of clients that leave in TestRandomDepartures")

// slowCommitSchema creates the table "slow", whose deferred trigger makes a commit send a number of notices and then
// sleep.
const slowCommitSchema = `CREATE TABLE slow (seconds float8, notices int);
CREATE FUNCTION linger() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
	FOR i IN 1..NEW.notices LOOP PERFORM pg_sleep(0.05); RAISE NOTICE 'checked part %', i; END LOOP;
	PERFORM pg_sleep(NEW.seconds);
	RETURN NULL;
END $$;
CREATE CONSTRAINT TRIGGER linger AFTER INSERT ON slow INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION linger()`

// waysToLeave are the ways in which a client can end its connection.
var waysToLeave = map[string]func(w *wireConn){
	"close": func(w *wireConn) { w.c.Close() },
	"reset": func(w *wireConn) { reset(w.c) },
	"Terminate": func(w *wireConn) {
		w.send(pgwire.New(pgwire.Terminate, nil))
		w.c.Close()
	},
}

// departure describes a client that sends a slow commit, and leaves without reading.
type departure struct {
	path, request, how string
	standby            bool // a standby delays the commit, instead of a trigger
	writes             bool // the transaction also has a write at commit
	notices            int
	takes, leavesAfter time.Duration
}

func departureRequests() map[string][]byte {
	pause := asPipeline("SELECT pg_sleep(0.05)").messages
	return map[string][]byte{
		"simple":         query("COMMIT"),
		"extended":       asPipeline("COMMIT").messages,
		"string":         query("SELECT pg_sleep(0.05); COMMIT"),
		"unread results": join(pause, pause, query("COMMIT")),
	}
}

func randomDeparture(r *rand.Rand) departure {
	oneOf := func(names ...string) string { return names[r.IntN(len(names))] }
	return departure{
		path:        oneOf("direct", "pooled"),
		request:     oneOf("simple", "extended", "string", "unread results"),
		how:         oneOf("close", "close", "reset", "Terminate"),
		standby:     r.IntN(2) == 0,
		writes:      r.IntN(4) == 0,
		notices:     2 * r.IntN(2),
		takes:       time.Duration(300+r.IntN(500)) * time.Millisecond,
		leavesAfter: time.Duration(r.IntN(80)) * time.Millisecond,
	}
}

// TestRandomDepartures disconnects clients at random moments during a commit, which a trigger or a missing standby
// delays. As long as PostgreSQL is still committing, the transaction's lock must not be released earlier than
// commitGrace after the disconnect. Clients close or reset their connections, with and without PgBouncer behind the
// proxy.
func TestRandomDepartures(t *testing.T) {
	need.CI(t)
	t.Parallel()
	pg := newWithoutStandby(t)
	dialWire(t, pg.Addr()).succeed(query(slowCommitSchema))
	upstreams := map[string]string{"direct": pg.Addr(), "pooled": startPgBouncer(t, pg)}
	random := rand.New(rand.NewPCG(need.Seed(t), 0))

	var (
		all       sync.WaitGroup
		slots     = make(chan struct{}, 16)
		committed atomic.Int64
	)
	for i := range *departures {
		d := randomDeparture(random)
		slots <- struct{}{}
		all.Go(func() {
			defer func() { <-slots }()
			t.Run(fmt.Sprint(i), func(t *testing.T) {
				if d.run(t, pg, upstreams[d.path], fmt.Sprint("job/", i)) {
					committed.Add(1)
				}
			})
		})
	}
	all.Wait()
	t.Logf("%d of %d transactions have committed", committed.Load(), *departures)
	if committed.Load() == 0 {
		t.Error("no transaction has committed, so the test proves nothing")
	}
}

// run lets the client leave, and watches its transaction and its lock until both have ended. It reports whether the
// transaction has committed.
func (d departure) run(t *testing.T, pg *pgtest.Server, upstream, lock string) (committed bool) {
	table := &lockTable{Table: wiretest.NewTable()}
	_, addr := startProxy(t, Config{Upstream: upstream, Table: table, SetTimeout: wireTimeout})
	w, control := dialWire(t, addr), dialWire(t, pg.Addr())

	w.succeed(asString("BEGIN", "SELECT raftable_lock('"+lock+"')").messages)
	if d.writes {
		w.succeed(query(writeK))
	}
	sleep := d.takes.Seconds()
	if d.standby {
		w.succeed(query("SET LOCAL synchronous_commit = on"))
		sleep = 0
	}
	inserted := w.ask(fmt.Sprintf("INSERT INTO slow VALUES (%g, %d) RETURNING xmin", sleep, d.notices))
	_, xid, _ := strings.Cut(inserted, `D "`)
	xid, _, _ = strings.Cut(xid, `"`)

	w.send(departureRequests()[d.request])
	time.Sleep(d.leavesAfter)
	left := time.Now()
	waysToLeave[d.how](w)

	// A slow machine only delays the observations. That can hide a bug, but cannot cause a false failure.
	early := false
	eventually(t, "the transaction has ended, and the lock is free", func() bool {
		free := table.holders() == nil
		elapsed := time.Since(left)
		running := strings.Contains(control.ask("SELECT 1 FROM pg_locks WHERE transactionid = '"+xid+"'"), `D "1"`)
		early = early || (free && running && elapsed < commitGrace)
		// A commit that waits for the missing standby would never end, so cancel that wait.
		if running && elapsed > d.takes {
			control.ask("SELECT pg_cancel_backend(pid)" + standbyWaiters + " AND backend_xid = '" + xid + "'")
		}
		return free && !running
	})

	committed = strings.Contains(control.ask("SELECT count(*) FROM slow WHERE xmin = '"+xid+"'"), `D "1"`)
	if early && committed {
		t.Errorf("%+v: the lock was free before the commit had ended", d)
	}
	return committed
}

// TestLocksAfterServerEnds checks how long the proxy keeps a transaction's lock after the server connection has ended.
// If the transaction cannot still commit, the lock is released at once. After an unanswered COMMIT, it is kept for
// commitGrace if the client had left, and for lockGrace if the connection ended unexpectedly.
func TestLocksAfterServerEnds(t *testing.T) {
	t.Parallel()
	committed := join(rawMessage('C', "COMMIT\x00"), rawMessage('Z', "I"))
	for name, c := range map[string]struct {
		request, response []byte
		clientLeft        bool
		want              time.Duration
	}{
		"an idle client leaves":           {nil, nil, true, 0},
		"a client leaves its statement":   {query("SELECT 1"), nil, true, 0},
		"a client leaves its rollback":    {query("ROLLBACK"), nil, true, 0},
		"the commit is answered":          {query("COMMIT"), committed, true, 0},
		"the commit is not answered":      {query("COMMIT"), nil, true, commitGrace},
		"the connection ends by surprise": {query("COMMIT"), nil, false, lockGrace},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := newScripted(t, nil).s
				table := s.shared.cfg.Table
				if _, err := table.Lock(t.Context(), holder.Request{ID: 1, Names: []string{"a"}}); err != nil {
					t.Fatal(err)
				}
				_ = s.clientSays(query("BEGIN"))
				_ = s.serverSays(join(rawMessage('C', "BEGIN\x00"), rawMessage('Z', "T")))
				s.Do(func() {
					s.ensureHandler()
					s.tx.resetGate()
					s.tx.locks.id = 1
				})

				_ = s.clientSays(c.request)
				s.Do(func() { s.up.ended = c.clientLeft })
				_ = s.serverSays(c.response)
				ended := time.Now()
				s.Do(s.tx.serverEnded)
				if waited := time.Since(ended); waited > 0 {
					t.Errorf("the session has waited %s, which would delay the node's stop", waited)
				}

				rival := holder.Request{ID: 2, Names: []string{"a"}, Limit: time.Hour}
				if _, err := table.Lock(t.Context(), rival); err != nil || time.Since(ended) != c.want {
					t.Errorf("the rival has waited %s (%v), want %s", time.Since(ended), err, c.want)
				}
			})
		})
	}
}

// TestDeadClientLosesLock disconnects a client that holds a lock and has sent no COMMIT. The lock must be free as soon
// as the session has ended, without a grace period, even if the client was running a statement that would take an hour.
func TestDeadClientLosesLock(t *testing.T) {
	need.CI(t)
	needClientCheck(t)
	t.Parallel()
	pg := pgtest.New(t, pgtest.Options{})
	control := dialWire(t, pg.Addr())
	const unchecked = "SET LOCAL client_connection_check_interval = 0; "

	for path, upstream := range map[string]string{"direct": pg.Addr(), "pooled": startPgBouncer(t, pg)} {
		for state, statement := range map[string]string{
			"idle":           "",
			"long statement": "SELECT pg_sleep(3600)",
			"long result":    unchecked + "SELECT repeat('x', 9000), pg_sleep(0.02) FROM generate_series(1, 180000)",
		} {
			for _, how := range []string{"close", "reset"} {
				t.Run(path+"/"+state+"/"+how, func(t *testing.T) {
					table := &lockTable{Table: wiretest.NewTable()}
					srv, addr := startProxy(t, Config{Upstream: upstream, Table: table, SetTimeout: wireTimeout})
					w := dialWire(t, addr)
					w.succeed(asString("BEGIN", lockA).messages)
					if statement != "" {
						w.send(query(statement))
						awaitWaiters(control, "PgSleep", "1")
					}

					waysToLeave[how](w)
					eventually(t, "the session has ended", func() bool { return srv.Sessions() == 0 })
					if table.holders() != nil {
						t.Error("the lock has outlasted its session")
					}
					eventually(t, "the transaction has ended", func() bool {
						return strings.Contains(control.ask("SELECT count(*) FROM pg_locks WHERE locktype = 'advisory'"), `D "0"`)
					})
				})
			}
		}
	}
}

// newUnixProxy returns a proxy and a client that is connected over a unix socket. Once the client has closed the
// socket, the proxy's next write fails. Over TCP, the first write would still succeed.
func newUnixProxy(t *testing.T, upstream string, table Table) (srv *Server, w *wireConn) {
	srv, _ = startProxy(t, Config{Upstream: upstream, Table: table, SetTimeout: wireTimeout})
	l, err := net.Listen("unix", filepath.Join(t.TempDir(), "s"))
	if err != nil {
		t.Fatal(err)
	}
	serveOn(t, srv, l)
	return srv, dialWire(t, l.Addr().String())
}

// uncheckedClient is a statement that keeps PostgreSQL from noticing a closed connection until a write fails.
const uncheckedClient = "SELECT set_config(name, '0', true) FROM pg_settings " +
	"WHERE name = 'client_connection_check_interval'"

// leaveBlocked sends a request that waits for the advisory lock 1, closes the client's connection, and lets the request
// continue once the proxy has seen the EOF.
func leaveBlocked(srv *Server, w, control *wireConn, request []byte) {
	control.succeed(query("SELECT pg_advisory_lock(1)"))
	w.send(request)
	awaitWaiters(control, "advisory", "1")
	s := srv.allSessions()[0]
	w.c.Close()
	eventually(w.t, "the proxy has seen the EOF", func() bool { return s.is(func() bool { return s.up.ended }) })
	control.succeed(query("SELECT pg_advisory_unlock(1)"))
}

// TestUnreadExportRollsBack proves that the proxy does not read and discard results for a client that has disconnected.
// The client sends a COPY that deletes and exports many rows, followed by COMMIT. Without a proxy, PostgreSQL would
// fail to send the rows and roll back, so the proxy must not let it reach the COMMIT either. A small result precedes
// the export, so that the proxy notices the disconnect by a failed write.
func TestUnreadExportRollsBack(t *testing.T) {
	need.CI(t)
	t.Parallel()
	pg := pgtest.New(t, pgtest.Options{})
	control := dialWire(t, pg.Addr())
	control.succeed(query("CREATE TABLE outbox AS SELECT 'x' AS text FROM generate_series(1, 10000)"))
	const (
		small  = "DO $$ BEGIN PERFORM pg_advisory_xact_lock(1); RAISE NOTICE 'exporting'; END $$"
		export = "COPY (DELETE FROM outbox RETURNING repeat(text, 10000)) TO STDOUT"
	)

	for name, request := range map[string][]byte{
		"string":   asString(small, export, "COMMIT").messages,
		"groups":   join(asPipeline(small).messages, asPipeline(export).messages, asPipeline("COMMIT").messages),
		"pipeline": asPipeline(small, export, "COMMIT").messages,
	} {
		t.Run(name, func(t *testing.T) {
			table := &lockTable{Table: wiretest.NewTable()}
			srv, w := newUnixProxy(t, pg.Addr(), table)
			w.succeed(asString("BEGIN", "LOCK outbox", lockA, uncheckedClient).messages)
			leaveBlocked(srv, w, control, request)
			// This query waits for the lock on outbox, and so for the end of the transaction.
			control.expect("SELECT count(*) FROM outbox", `D "10000"`)
			eventually(t, "the lock is free", func() bool { return table.holders() == nil })
		})
	}

	t.Run("reset", func(t *testing.T) { // the proxy notices a reset before any write fails
		srv, addr := startProxy(t, Config{Upstream: pg.Addr(), Table: wiretest.NewTable(), SetTimeout: wireTimeout})
		w := dialWire(t, addr)
		w.succeed(asString("BEGIN", "LOCK outbox", lockA, uncheckedClient).messages)
		control.succeed(query("SELECT pg_advisory_lock(1)"))
		w.send(asString(small, export, "COMMIT").messages)
		awaitWaiters(control, "advisory", "1")
		s := srv.allSessions()[0]
		reset(w.c)
		eventually(t, "the proxy has seen the reset", func() bool { return s.is(func() bool { return s.lingering }) })
		control.succeed(query("SELECT pg_advisory_unlock(1)"))
		control.expect("SELECT count(*) FROM outbox", `D "10000"`)
	})
}

// TestUnreadCommit checks that the proxy keeps reading the server's responses after a write to the client has failed,
// if COMMIT is the only statement left. That commit waits for a standby. The transaction's lock must stay held during
// the wait, even for longer than commitGrace. The wait must not delay a shutdown of the node.
func TestUnreadCommit(t *testing.T) {
	need.CI(t)
	t.Parallel()
	pg := newWithoutStandby(t)
	control := dialWire(t, pg.Addr())

	for name, end := range map[string]func(*testing.T, *Server, *lockTable){
		"the commit ends": func(t *testing.T, _ *Server, table *lockTable) {
			// If the machine is slow, this sleep may miss a lock that is released too early, but it cannot cause a
			// false failure.
			time.Sleep(commitGrace + time.Second)
			if table.holders() == nil {
				t.Error("the lock is free while the commit waits")
			}
			control.ask("SELECT pg_cancel_backend(pid)" + standbyWaiters)
			eventually(t, "the lock is free", func() bool { return table.holders() == nil })
		},
		"the node stops": func(t *testing.T, srv *Server, _ *lockTable) {
			wantStop(t, srv)
			control.ask("SELECT pg_cancel_backend(pid)" + standbyWaiters)
		},
	} {
		t.Run(name, func(t *testing.T) {
			table := &lockTable{Table: wiretest.NewTable()}
			srv, w := newUnixProxy(t, pg.Addr(), table)
			w.succeed(asString("BEGIN", "SET LOCAL synchronous_commit = on", insertRow, lockA, uncheckedClient).messages)
			blocked := asPipeline("SELECT pg_advisory_xact_lock(1)")
			leaveBlocked(srv, w, control, join(blocked.messages, asPipeline("COMMIT").messages))
			awaitWaiters(control, "SyncRep", "1")
			end(t, srv, table)
			awaitWaiters(control, "SyncRep", "0")
		})
	}
}

// wantStop calls Shutdown without a deadline, and checks that it returns without an error.
func wantStop(t *testing.T, srv *Server) {
	t.Helper()
	var stopped atomic.Bool
	go func() { stopped.Store(srv.Shutdown(context.Background()) == nil) }()
	eventually(t, "the node has stopped", stopped.Load)
}

// stuckUnlocks is a table whose Unlock does not return until the channel is closed.
type stuckUnlocks struct {
	*wiretest.Table
	proceed chan struct{}
}

func (s stuckUnlocks) Unlock(id uint64, names ...string) {
	<-s.proceed
	s.Table.Unlock(id, names...)
}

// TestStopDuringCommitGrace proves that Shutdown does not wait for the release of a lock whose transaction may still be
// committing. The client disconnects while its commit, behind PgBouncer, waits for a standby. The table's Unlock never
// returns, so Shutdown would hang if it waited.
func TestStopDuringCommitGrace(t *testing.T) {
	need.CI(t)
	t.Parallel()
	pg := newWithoutStandby(t)
	table := stuckUnlocks{wiretest.NewTable(), make(chan struct{})}
	defer close(table.proceed)
	srv, addr := startProxy(t, Config{Upstream: startPgBouncer(t, pg), Table: table, SetTimeout: wireTimeout})
	w, control := dialWire(t, addr), dialWire(t, pg.Addr())
	w.succeed(asString("BEGIN", "SET LOCAL synchronous_commit = on", insertRow, lockA).messages)
	w.send(query("COMMIT"))
	awaitWaiters(control, "SyncRep", "1")
	w.c.Close()
	wantStop(t, srv)
}
