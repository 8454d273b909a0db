package proxy

import (
	"context"
	"log"
	"runtime/debug"
	"slices"
	"sync"
	"testing"

	"go.uber.org/goleak"

	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
)

func TestMain(m *testing.M) {
	// A session recovers from a panic, and its test may not notice that it has ended. So a violation also fails the run.
	var violations sync.Map // by stack trace
	checkDrained = func(q *responseQueue) {
		counts := func(p pendingResponse) bool {
			return p.entry != keepaliveSync && (p.reply == nil || p.reply.rows == nil || !p.reply.rows.outlasts)
		}
		if pending := q.delivering || slices.ContainsFunc(q.entries[q.head:], counts); pending && !q.closed {
			violations.Store(string(debug.Stack()), true)
			panic("a response is pending")
		}
	}

	code := m.Run()
	if sharedServer != nil {
		if err := sharedServer.Close(); err != nil {
			log.Fatal(err)
		}
	}

	for stack := range violations.Range {
		log.Fatalf("a function was called while a response was pending:\n%s", stack)
	}

	if code == 0 {
		if err := goleak.Find(); err != nil {
			log.Fatal(err)
		}
	}
}

// sharedPostgres returns a server that other tests use at the same time, which saves a tenth of a second of processor
// time. It refuses most DDL. A test needs its own server from pgtest.New if it creates anything, acquires locks, sends
// notifications, looks at other sessions, or stops the server.
func sharedPostgres(t testing.TB) *pgtest.Server {
	t.Helper()
	if err := startSharedServer(); err != nil {
		t.Fatalf("start the shared PostgreSQL: %v", err)
	}
	t.Cleanup(func() {
		if t.Failed() {
			t.Logf("log of the shared PostgreSQL:\n%s", sharedServer.LogTail())
		}
	})
	return sharedServer
}

// sharedServer is nil until a test needs it.
var sharedServer *pgtest.Server

var startSharedServer = sync.OnceValue(func() (err error) {
	ctx := context.Background()
	sharedServer, err = pgtest.Start(ctx, pgtest.Options{Config: []string{"max_connections = 300"}})
	if err != nil {
		return err
	}

	return pgtest.Execute(ctx, sharedServer.URL(),
		"CREATE FUNCTION refuse() RETURNS event_trigger LANGUAGE plpgsql AS $$BEGIN RAISE 'this server is shared'; END$$",
		"CREATE EVENT TRIGGER refuse ON ddl_command_start EXECUTE FUNCTION refuse()")
})
