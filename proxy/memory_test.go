package proxy

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"io"
	"net"
	"path/filepath"
	"runtime"
	"strings"
	"testing"

	"github.com/raftproxy/raftproxy/internal/postgres/pgwire"
	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/wiretest"
)

// heapLimit is how much the heap may grow while large data is forwarded. It has room for the buffers of both
// directions.
const heapLimit = 16 << 20

// heapWatch measures the growth of the heap.
type heapWatch struct {
	t           *testing.T
	first, peak uint64
	onlyLive    bool // count only reachable objects, not garbage
}

func watchHeap(t *testing.T) *heapWatch {
	t.Helper()
	runtime.GC()
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	return &heapWatch{t: t, first: m.HeapInuse, peak: m.HeapInuse}
}

// watchLiveHeap is like watchHeap, but ignores garbage. It is for tests that produce more garbage than heapLimit,
// because the uncollected amount depends on the size of the heap that earlier tests have left.
func watchLiveHeap(t *testing.T) *heapWatch {
	t.Helper()
	h := watchHeap(t)
	h.onlyLive = true
	return h
}

func (h *heapWatch) look() {
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	if h.onlyLive && m.HeapInuse > h.first+heapLimit {
		runtime.GC()
		runtime.ReadMemStats(&m)
	}
	h.peak = max(h.peak, m.HeapInuse)
}

func (h *heapWatch) check() {
	h.t.Helper()
	h.look()
	grown := int64(h.peak) - int64(h.first)
	h.t.Logf("the heap grew by at most %d KiB", grown>>10)
	if grown > heapLimit {
		h.t.Errorf("the heap grew by %d MiB, and %d are allowed", grown>>20, heapLimit>>20)
	}
}

// drain reads and discards n bytes.
func (h *heapWatch) drain(r io.Reader, n int) {
	h.t.Helper()
	for n > 0 {
		some := min(n, 16<<20)
		if _, err := io.CopyN(io.Discard, r, int64(some)); err != nil {
			h.t.Fatal(err)
		}
		n -= some
		h.look()
	}
}

// pour writes n bytes.
func (h *heapWatch) pour(w io.Writer, n int) {
	h.t.Helper()
	lot := bytes.Repeat([]byte("x"), 1<<20)
	for i := 0; n > 0; i++ {
		some := min(n, len(lot))
		if _, err := w.Write(lot[:some]); err != nil {
			h.t.Fatal(err)
		}
		n -= some
		if i%16 == 0 {
			h.look()
		}
	}
}

// TestLargeFieldsOfTheServer checks that the proxy forwards fields of up to 256 MiB from PostgreSQL with a bounded
// heap, in a row and in COPY data.
func TestLargeFieldsOfTheServer(t *testing.T) {
	need.CI(t)
	extendTimeout(t)
	pg := sharedPostgres(t)
	_, addr := startProxy(t, Config{Upstream: pg.Socket(), Table: wiretest.NewTable(), Logger: testLogger(t)})
	w := dialWire(t, addr)
	w.expect("SELECT raftable('k', 'v')", `D ""`)

	for name, c := range map[string]struct {
		text  string
		size  int
		typ   byte
		extra int
	}{
		"row":  {"SELECT repeat('x', %d)", 256 << 20, 'D', 6},
		"copy": {"COPY (SELECT repeat('x', %d)) TO STDOUT", 64 << 20, 'd', 1},
	} {
		t.Run(name, func(t *testing.T) {
			size := c.size
			h := watchHeap(t)
			w.deadline()
			w.send(query(fmt.Sprintf(c.text, size)))

			var hdr [pgwire.HeaderSize]byte
			for hdr[0] != c.typ {
				if _, err := io.ReadFull(w.r, hdr[:]); err != nil {
					t.Fatal(err)
				}
				_, n := pgwire.Header(hdr[:])
				if hdr[0] == c.typ && n != pgwire.HeaderSize+size+c.extra {
					t.Fatalf("the message has %d bytes, want %d", n, pgwire.HeaderSize+size+c.extra)
				}
				h.drain(w.r, n-pgwire.HeaderSize)
			}

			for typ := byte(0); typ != 'Z'; {
				var err error
				typ, _, err = w.read()
				if err != nil {
					t.Fatal(err)
				}
			}
			h.check()
			w.expect("SELECT raftable('k')", `D "v"`)
		})
	}
}

// TestLargeFieldsOfTheClient checks that the proxy forwards a 64 MiB parameter and as much COPY data to PostgreSQL with
// a bounded heap, even in a session that has a prepared statement with a call.
func TestLargeFieldsOfTheClient(t *testing.T) {
	need.CI(t)
	extendTimeout(t)
	pg := pgtest.New(t, pgtest.Options{})
	_, addr := startProxy(t, Config{Upstream: pg.Socket(), Table: wiretest.NewTable(), Logger: testLogger(t)})
	w := dialWire(t, addr)
	w.run(&script{
		lines: []string{`> parse "s" "SELECT raftable($1)"`, `> parse "t" "SELECT length($1::text)"`, "> sync", "> wait"},
	})
	size := 64 << 20

	t.Run("parameter", func(t *testing.T) {
		h := watchHeap(t)
		w.deadline()
		bind := message(t, []string{"bind", "", "t", ""})
		binary.BigEndian.PutUint32(bind[1:], uint32(len(bind)-1+size))
		binary.BigEndian.PutUint32(bind[len(bind)-6:], uint32(size))
		w.send(bind[:len(bind)-2])
		h.pour(w.c, size)
		w.send(bind[len(bind)-2:])
		h.check()

		got := strings.Join(w.run(&script{
			lines: []string{`> execute ""`, `> bind "" "s" "k"`, `> execute ""`, "> sync", "> wait"},
		}), " ")
		if want := fmt.Sprintf(`2 D "%d" C SELECT 1 2 D NULL C SELECT 1 Z I`, size); got != want {
			t.Errorf("after the large parameter: got %s, want %s", got, want)
		}
	})

	t.Run("copy", func(t *testing.T) {
		w.expect("CREATE TEMP TABLE t (a text)", "C CREATE TABLE")
		h := watchHeap(t)
		w.deadline()
		w.send(query("COPY t FROM STDIN"))
		w.send(binary.BigEndian.AppendUint32([]byte{'d'}, uint32(size+5)))
		h.pour(w.c, size)
		w.send([]byte{'\n'})
		h.check()

		got := strings.Join(w.run(&script{lines: []string{"> copydone", "> wait 3"}}), " ")
		if got != `G "\x00\x00\x01\x00\x00" C COPY 1 Z I` {
			t.Errorf("the COPY returns %s, want COPY 1", got)
		}
		w.expect("SELECT raftable('k')", "D NULL")
	})
}

// TestGigabyte checks that the proxy forwards a message of the maximum size to an echo server and back, with a bounded
// heap.
func TestGigabyte(t *testing.T) {
	need.CI(t)
	extendTimeout(t)
	size := 1<<30 - 1
	server := newEcho(t)
	_, addr := startProxy(t, Config{Upstream: server, Table: wiretest.NewTable(), Logger: testLogger(t)})
	w := dialWire(t, addr)
	w.deadline()

	h := watchHeap(t)
	done := make(chan struct{})
	go func() {
		defer close(done)
		lot := make([]byte, 1<<20)
		_, _ = w.c.Write(binary.BigEndian.AppendUint32([]byte{'d'}, uint32(size+4)))
		for left := size; left > 0; left -= len(lot) {
			if _, err := w.c.Write(lot[:min(left, len(lot))]); err != nil {
				t.Error(err)
				return
			}
		}
	}()

	h.drain(w.r, pgwire.HeaderSize+size)
	<-done
	h.check()
}

// newEcho starts a server that echoes all data once the session has begun. It uses a unix socket: if both
// directions of a TCP connection are full at the same time, Linux 6.18 may drop the data of both sides for
// minutes.
func newEcho(t *testing.T) (addr string) {
	t.Helper()
	l, err := net.Listen("unix", filepath.Join(t.TempDir(), "echo"))
	if err != nil {
		t.Fatal(err)
	}

	done := make(chan struct{})
	go func() {
		defer close(done)
		c, err := l.Accept()
		if err != nil {
			return
		}
		defer c.Close()
		if _, err := readStartupBytes(c); err != nil {
			return
		}
		if _, err := c.Write(append(bytes.Clone(faultGreeting), "Z\x00\x00\x00\x05I"...)); err == nil {
			_, _ = io.Copy(c, c)
		}
	}()
	t.Cleanup(func() { l.Close(); <-done })
	return l.Addr().String()
}

// TestFullBuffers checks that a pipeline that is large enough to fill the buffers of both directions does not deadlock.
// The client starts to read only when the buffers are full, and must get all responses.
func TestFullBuffers(t *testing.T) {
	need.CI(t)
	extendTimeout(t)
	pg := sharedPostgres(t)
	table := wiretest.NewTable()
	table.Put(strings.Repeat("x", 200), strings.Repeat("v", 2000))

	for name, c := range map[string]struct {
		lines []string
		want  string
	}{
		"forwarded": {[]string{`bind "" "t" "{x*1000}"`, `execute ""`}, "2DC"},
		"local":     {[]string{`bind "" "s" "{x*200}"`, `execute ""`}, "2DC"},
		"mixed":     {[]string{`bind "" "t" "{x*1000}"`, `execute ""`, `bind "" "s" "k"`, `execute ""`}, "2DC2DC"},
	} {
		t.Run(name, func(t *testing.T) {
			srv, addr := startUnixProxy(t, Config{Upstream: pg.Socket(), Table: table, Logger: testLogger(t)})
			w := dialWire(t, addr)
			if err := w.c.(*net.UnixConn).SetWriteBuffer(32 << 10); err != nil {
				t.Fatal(err)
			}
			w.run(&script{
				lines: []string{
					`> parse "s" "SELECT raftable($1)"`, `> parse "t" "SELECT repeat($1::text, 10)"`, "> sync", "> wait",
				},
			})

			var round []byte
			for _, l := range c.lines {
				round = append(round, message(t, splitWords(l))...)
			}
			rounds := 3000
			all := append(bytes.Repeat(round, rounds), syncMessage...)

			sent := make(chan error, 1)
			w.deadline()
			go func() { _, err := w.c.Write(all); sent <- err }()

			// In the other cases, the proxy stops reading the pipeline before it can fill the server's buffer.
			fillsServer := name == "forwarded"
			s := srv.onlySession(t)
			eventually(t, "the proxy's writes block", func() bool {
				return s.is(func() bool { return s.Client.Blocked() && (s.Server.Blocked() || !fillsServer) })
			})
			if len(sent) > 0 {
				t.Fatalf("the client's write has ended with %v, want it to block", <-sent)
			}

			want := strings.Repeat(c.want, rounds) + "Z"
			for i := range len(want) {
				typ, _, err := w.read()
				if err != nil || typ != want[i] {
					t.Fatalf("message %d is %c, want %c, %v", i, typ, want[i], err)
				}
			}
			if err := <-sent; err != nil {
				t.Fatal(err)
			}
		})
	}
}

// TestWriteAllThenRead checks that a client can write a complete pipeline before it reads. With PostgreSQL this works
// as long as the responses fit into the socket buffers, so it must also work with the proxy.
func TestWriteAllThenRead(t *testing.T) {
	need.CI(t)
	t.Parallel()
	pg := sharedPostgres(t)
	_, addr := startProxy(t, Config{Upstream: pg.Socket(), Table: wiretest.NewTable(), Logger: testLogger(t)})
	w := dialWire(t, addr)
	_ = w.c.(*net.TCPConn).SetReadBuffer(4 << 20)

	round := []string{`> bind "" "t" "{x*5000}"`, `> execute ""`, `> bind "" "s" "k"`, `> execute ""`}
	lines := []string{`> parse "s" "SELECT raftable($1)"`, `> parse "t" "SELECT length($1::text)"`}
	for range 1000 {
		lines = append(lines, round...)
	}

	got := w.run(&script{lines: append(lines, "> sync", "> wait")})
	if len(got) != 2+6*1000+1 || got[3] != `D "5000"` || got[len(got)-2] != "C SELECT 1" {
		t.Fatalf("got %d messages, the last is %s; want the results of 1000 rounds", len(got), got[len(got)-1])
	}
}

// TestClientThatNeverReads checks that clients that do not read their rows block only their own backends, and that the
// proxy's heap stays bounded.
func TestClientThatNeverReads(t *testing.T) {
	need.CI(t)
	pg := pgtest.New(t, pgtest.Options{})
	srv, addr := startProxy(t, Config{Upstream: pg.Socket(), Table: wiretest.NewTable(), Logger: testLogger(t)})
	other := dialWire(t, addr)
	control := dialWire(t, pg.Addr())
	stuck := func() bool {
		return strings.Contains(control.ask("SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'ClientWrite'"),
			`D "2"`)
	}

	h := watchHeap(t)
	var lazy []*wireConn
	for _, text := range []string{
		"SELECT repeat('x', 1000) FROM generate_series(1, 1000000)",
		"COPY (SELECT repeat('x', 1000) FROM generate_series(1, 1000000)) TO STDOUT",
	} {
		w := dialWire(t, addr)
		w.send(query(text))
		lazy = append(lazy, w)
	}
	eventually(t, "both servers wait for their clients", stuck)

	for range 50 {
		other.expect("SELECT raftable('k', 'v')", `D ""`)
		other.expect("SELECT repeat('y', 100000)", "D ")
	}
	// The backends must still be blocked, which shows that the proxy has not buffered their rows.
	eventually(t, "the servers still wait for their clients", stuck)
	h.check()

	for _, w := range lazy {
		w.c.Close()
	}
	eventually(t, "their sessions end", func() bool { return srv.Sessions() == 1 })
	eventually(t, "their server sessions end", func() bool {
		return strings.Contains(control.ask("SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'ClientWrite'"),
			`D "0"`)
	})
	other.expect("SELECT raftable('k')", `D "v"`)
}
