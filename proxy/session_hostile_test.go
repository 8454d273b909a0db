package proxy

import (
	"bytes"
	"context"
	"encoding/binary"
	"net"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/testing/wiretest"
	"github.com/raftproxy/raftproxy/proxy/internal/netloop"
)

// rawMessage returns a message with any body, even a malformed one.
func rawMessage(typ byte, body string) []byte {
	return append(binary.BigEndian.AppendUint32([]byte{typ}, uint32(len(body)+4)), body...)
}

// feedAll passes client messages to a session that has no event loop.
func feedAll(t *testing.T, s interface{ clientSays([]byte) error }, msgs ...[]byte) {
	t.Helper()
	for _, m := range msgs {
		if err := s.clientSays(m); err != nil {
			t.Fatal(err)
		}
	}
}

// TestMalformedMessages checks that a client message of any type with a malformed body does not make the proxy end the
// session. Either the message reaches the server unchanged, or the client gets an error.
func TestMalformedMessages(t *testing.T) {
	for _, typ := range []byte("QPBDECHSFXdcfp") {
		for _, body := range []string{
			"", "\x00", "S", "S\x00x", "P\x00x", "X\x00", "\x00x", "S\x00\x00", "\x00\x00\x00", "raftable(", "raftable(\x00",
			"\x00SELECT raftable('k')\x00", "\x00SELECT raftable('k')\x00\x00\x05", "\x00\x00\xff\xff\xff\xff",
			"\x00\xff\xff\xff",
		} {
			s, said := modelSession(t)
			feedAll(t, s, query(textBegin), message(t, []string{"parse", "", textGet}),
				message(t, []string{"bind", "", ""}), syncMessage)
			said.Reset()

			pass, arrived := s.toServer.write, false
			s.toServer.write = func(b []byte) {
				// Do not pass the malformed message to the fake server, which cannot handle it.
				before, after, found := bytes.Cut(b, rawMessage(typ, body))
				arrived = arrived || found
				pass(slices.Concat(before, after))
			}

			if err := s.clientSays(rawMessage(typ, body)); err != nil {
				t.Errorf("the message %c with the body %q ends the session: %v", typ, body, err)
			}
			if !arrived {
				feedAll(t, s, syncMessage) // the proxy may hold the message until its request group ends
			}
			if got := types(said.Bytes()); !arrived && !strings.Contains(got, "E") {
				t.Errorf("the message %c with the body %q is not forwarded, and gets %q, want an error", typ, body, got)
			}
		}
	}
}

// TestDrainWhileSetWaits checks that a set that is waiting when Shutdown begins still takes effect.
func TestDrainWhileSetWaits(t *testing.T) {
	t.Parallel()
	pg := sharedPostgres(t)
	table := wiretest.NewTable()
	waiting, goOn := make(chan struct{}), make(chan struct{})
	table.Block = func(context.Context) error { close(waiting); <-goOn; return nil }
	srv, addr := startProxy(t, Config{Upstream: pg.Addr(), Table: table, Logger: testLogger(t)})
	w := dialWire(t, addr)

	w.send(query("SELECT raftable('k', 'v')"))
	<-waiting
	s := srv.onlySession(t)

	ctx, cancel := context.WithTimeout(context.Background(), wireTimeout)
	defer cancel()
	done := make(chan error, 1)
	go func() { done <- srv.Shutdown(ctx) }()
	eventually(t, "the session is draining", func() bool { return s.is(func() bool { return s.draining }) })
	close(goOn)

	if err := <-done; err != nil {
		t.Fatalf("Shutdown: %v", err)
	}
	if v, ok, _ := table.Get(nil, []byte("k")); !ok || string(v) != "v" {
		t.Fatal("the set was lost")
	}
}

// TestShutdownWhileWaitingForTheServer checks that Shutdown returns after its deadline, although a session's call is
// queued after a slow statement on the server.
func TestShutdownWhileWaitingForTheServer(t *testing.T) {
	t.Parallel()
	pg := pgtest.New(t, pgtest.Options{})
	srv, addr := startProxy(t, Config{Upstream: pg.Addr(), Table: wiretest.NewTable(), Logger: testLogger(t)})
	w := dialWire(t, addr)

	w.send(append(query("SELECT pg_sleep(1000)"), query("SELECT raftable('k')")...))
	control := dialWire(t, pg.Addr())
	eventually(t, "the statement runs", func() bool {
		return strings.Contains(control.ask("SELECT count(*) FROM pg_stat_activity WHERE query LIKE 'SELECT pg_sleep%'"),
			`D "1"`)
	})

	ctx, cancel := context.WithTimeout(context.Background(), 50*time.Millisecond)
	defer cancel()
	done := make(chan error, 1)
	go func() { done <- srv.Shutdown(ctx) }()
	select {
	case <-done:
	case <-time.After(wireTimeout):
		t.Fatal("Shutdown hangs")
	}
}

// TestResetWithFullBuffers checks that a session ends if the client resets its connection while the buffers of both
// directions are full.
func TestResetWithFullBuffers(t *testing.T) {
	t.Parallel()
	pg := sharedPostgres(t)
	srv, addr := startProxy(t, Config{Upstream: pg.Addr(), Table: wiretest.NewTable(), Logger: testLogger(t)})
	w := dialWire(t, addr)

	batch := bytes.Repeat(query("SELECT repeat('x', 100000)"), 2000)
	_ = w.c.SetWriteDeadline(time.Now().Add(time.Second))
	for {
		if _, err := w.c.Write(batch); err != nil {
			break
		}
	}

	_ = w.c.(*net.TCPConn).SetLinger(0)
	w.c.Close()
	eventually(t, "the session ends", func() bool { return srv.Sessions() == 0 })
}

// TestResponseQueueStaysSmall checks that the response queue's capacity stays bounded when many messages pass through
// it and it never becomes empty.
func TestResponseQueueStaysSmall(t *testing.T) {
	var o responseQueue
	o.init()
	o.received('Z', 'I')
	o.push(pendingResponse{entry: 'E'})
	for range 100_000 {
		o.push(pendingResponse{entry: 'E'})
		o.received('C', 0)
	}
	if len(o.entries)-o.head != 1 || cap(o.entries) > 1000 {
		t.Fatalf("%d pending entries, capacity %d; want 1, and at most 1000", len(o.entries)-o.head, cap(o.entries))
	}
}

// TestSkippingHoldsNothing makes the proxy refuse a Parse, and sends large messages before the next Sync. PostgreSQL
// discards all messages between an error and Sync, so the proxy must neither buffer nor run them.
func TestSkippingHoldsNothing(t *testing.T) {
	s, said := modelSession(t)
	s.shared.cfg.InspectLimit = 1000
	feedAll(t, s, message(t, []string{"parse", "", textWrong}))
	feedAll(t, s, query("SELECT 1 /*"+strings.Repeat("x", 2000)+"*/"))
	feedAll(t, s, []byte{'d', 0, 0xff, 0xff, 0xff})
	for left := 1<<24 - 5; left > 0; {
		n := min(left, netloop.BufferSize)
		feedAll(t, s, make([]byte, n))
		left -= n
	}

	if len(s.requests.held) > 0 {
		t.Fatalf("%d bytes are held, want none", len(s.requests.held))
	}

	feedAll(t, s, message(t, []string{"sync"}))
	if got := types(said.Bytes()); got != "EZI " {
		t.Fatalf("got the responses %q, want EZI", got)
	}
}

// TestLargeResponsesAreFlushed checks that the proxy writes responses as it goes, instead of buffering them all, when a
// short request asks for many long values.
func TestLargeResponsesAreFlushed(t *testing.T) {
	s, _ := modelSession(t)
	value := strings.Repeat("x", 1<<20)
	s.shared.cfg.Table.(*wiretest.Table).Put("k", value)
	longest, all := 0, 0
	s.toClient.write = func(b []byte) { longest = max(longest, len(b)); all += len(b) }

	const n = 50
	feedAll(t, s, query(strings.Repeat("SELECT raftable('k');", n)))
	pipeline := message(t, []string{"parse", "", "SELECT raftable('k')"})
	for range n {
		pipeline = append(append(pipeline, message(t, []string{"bind", "", ""})...), message(t, []string{"execute", ""})...)
	}
	feedAll(t, s, append(pipeline, message(t, []string{"sync"})...))

	if longest > 2*len(value) || all < 2*n*len(value) {
		t.Fatalf("the longest write has %d bytes of %d, want at most two of %d values", longest, all, 2*n)
	}
}

// TestPortalsEndWithTransactions checks that the proxy does not accumulate the portals of ended transactions. The
// client binds a portal with a new name in every transaction.
func TestPortalsEndWithTransactions(t *testing.T) {
	s, _ := modelSession(t)
	table := s.shared.cfg.Table.(*wiretest.Table)
	table.Put("a", "1")
	table.Put("b", "2")
	for i := range 100 {
		name := "c" + strconv.Itoa(i)
		feedAll(t, s, query(textBegin),
			message(t, []string{"parse", "", "SELECT * FROM raftable()"}), message(t, []string{"bind", name, ""}),
			message(t, []string{"execute", name, "1"}), message(t, []string{"sync"}), query(textEnd))
	}
	if n := len(s.handler.names.portals); n > 2 {
		t.Fatalf("%d portals are left, want at most 2", n)
	}
	s.requests.end()
}

// TestEncodings checks that keys and values are converted from and to the client's encoding, and that a conversion that
// is impossible or unsupported causes an error.
func TestEncodings(t *testing.T) {
	t.Parallel()
	pg := sharedPostgres(t)
	table := wiretest.NewTable()
	_, addr := startProxy(t, Config{Upstream: pg.Addr(), Table: table, Logger: testLogger(t)})
	w := dialWire(t, addr)
	w.expect("SELECT raftable('é', 'ü')", `D ""`)

	w.expect("SET client_encoding TO 'LATIN1'", "C SET")
	w.expect("SELECT raftable('é')", `D NULL`) // the same bytes as above, but another key in this encoding
	w.expect("SELECT raftable('\xe9')", `D "\xfc"`)
	w.expect("SELECT raftable('\xe8', '\xe0')", `D ""`)
	w.expect("SELECT * FROM raftable()", `D "\xe8" "\xe0"`)

	for value, want := range map[string]string{`\xe9`: `D "\xfc"`, "é": "D NULL"} {
		got := strings.Join(w.run(&script{lines: []string{`> parse "" "SELECT raftable($1)"`, `> bind "" "" "` + value + `"`,
			`> execute ""`, "> sync", "> wait"}}), "\n")
		if !strings.Contains(got, want) {
			t.Errorf("a parameter %q with LATIN1: got %s, want %s", value, got, want)
		}
	}

	table.Put("k", "ключ")
	w.expect("SELECT raftable('k')", `C="22P05"`)

	w.expect("SET client_encoding TO 'JOHAB'", "C SET")
	w.expect("SELECT raftable('\xe9', 'x')", `C="0A000"`)
	w.expect("SELECT raftable('k', 'ascii')", `D ""`)

	w.expect("SET client_encoding TO 'UTF8'", "C SET")
	w.expect("SELECT raftable('é')", `D "ü"`)
	w.expect("SELECT raftable('è')", `D "à"`)
}

// TestNothingRunsAfterTheServerIsGone checks that a set ends the session without changing the table if the server has
// already closed its connection.
func TestNothingRunsAfterTheServerIsGone(t *testing.T) {
	s, said := modelSession(t)
	s.pending.closed = true
	if err := s.clientSays(query("SELECT raftable('k', 'v')")); err == nil {
		t.Error("the session continues")
	}
	if rows := s.shared.cfg.Table.(*wiretest.Table).Rows(); len(rows) > 0 || said.Len() > 0 {
		t.Errorf("got the response %q and the table %v, want both empty", said, rows)
	}
}

// TestNothingIsHeldBeforeAuthentication checks that the proxy does not buffer a large statement from a client that is
// not yet authenticated.
func TestNothingIsHeldBeforeAuthentication(t *testing.T) {
	srv, err := New(Config{Upstream: "127.0.0.1:1", Table: wiretest.NewTable()})
	if err != nil {
		t.Fatal(err)
	}
	s := newSession(&srv.shared, &fakeConn{write: func([]byte) {}}, &fakeConn{write: func([]byte) {}}, "")
	feedAll(t, s, []byte{'Q', 0, 0xff, 0xff, 0xff}, make([]byte, 1<<20))
	if n := len(s.requests.held); n > smallMessage {
		t.Fatalf("%d bytes are held, want at most %d", n, smallMessage)
	}
}
