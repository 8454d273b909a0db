package proxy

import (
	"fmt"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/raftproxy/raftproxy/internal/testing/wiretest"
	"github.com/raftproxy/raftproxy/proxy/internal/startup"
)

// TestNoCancelAfterFinishedStatement checks that the proxy sends no cancel request when a write fails in a statement
// that PostgreSQL finishes at once, neither during that statement nor during the next.
func TestNoCancelAfterFinishedStatement(t *testing.T) {
	t.Parallel()
	table := wiretest.NewTable()
	table.Put("flag", "on")
	srv, err := New(Config{Upstream: sharedPostgres(t).Addr(), Table: table})
	if err != nil {
		t.Fatal(err)
	}
	var cancels atomic.Int32
	dial := srv.cancels.dial
	srv.cancels.dial = func(to *startup.Upstream, deadline time.Time) (net.Conn, error) {
		cancels.Add(1)
		return dial(to, deadline)
	}
	w := dialWire(t, serve(t, srv))

	w.expect("SELECT raftable_add(lower('FLAG'), 1)", "22P02")
	w.succeed(query(fmt.Sprintf("SELECT raftable(lower('K'), 'v') FROM pg_sleep(%f)", 1.2*cancelDelay.Seconds())))
	if n := cancels.Load(); n > 0 {
		t.Errorf("the proxy has sent %d cancel requests", n)
	}
}

// TestErrorOfAdvisoryLock makes raftable_lock() wait for PostgreSQL's advisory lock until a timeout (55P03) or a
// deadlock (40P01) ends the wait. The client must get that error, although it has already aborted the transaction by
// the time the proxy reports it.
func TestErrorOfAdvisoryLock(t *testing.T) {
	t.Parallel()
	rig := newTxRig(t)
	control := rig.controls["postgres"]
	holder := dialWire(t, rig.pg.Addr(), "deadlock_timeout", "1h")
	holder.succeed(query(fmt.Sprintf("SELECT pg_advisory_lock(%d)", lockKeys([]string{"a"})[0])))
	w := dialWire(t, rig.addr, "deadlock_timeout", "1ms")
	expect := func(limit, state string) {
		t.Helper()
		said := w.request(asPipeline("SELECT raftable_lock(lower('A'), " + limit + ")").messages)
		if !strings.Contains(strings.Join(said, " "), state) {
			t.Errorf("got %q, want %s", said, state)
		}
		w.succeed(query("ROLLBACK"))
	}

	w.succeed(query("BEGIN"))
	expect("300", "55P03")

	w.succeed(query("BEGIN; LOCK t"))
	holder.send(query("TABLE t"))
	awaitWaiters(control, "relation", "1")
	expect("600000", "40P01")
}
