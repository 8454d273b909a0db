package proxy

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"runtime"
	"runtime/debug"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/raftproxy/raftproxy/internal/picture"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/wiretest"
)

// TestMemoryOfMessages checks that large client messages count against the memory budget. Several sessions each send
// most of a large value and then pause. The first ones get the memory for the whole value. The others get 53200 and
// remain usable.
func TestMemoryOfMessages(t *testing.T) {
	need.CIWithRace(t)
	t.Parallel()
	pg := sharedPostgres(t)
	table := wiretest.NewTable()
	srv, addr := startProxy(t, Config{Upstream: pg.Addr(), Table: table, Logger: testLogger(t), Memory: 20 << 20})

	const size = 6 << 20
	begin := frame('P', "\x00SELECT raftable('k', $1)\x00\x00\x00")
	value := strings.Repeat("v", size)
	bind := frame('B', "\x00\x00\x00\x00\x00\x01"+string(binary.BigEndian.AppendUint32(nil, size))+value+"\x00\x00")
	rest := append(frame('E', "\x00\x00\x00\x00\x00"), syncMessage...)

	var waiting []*wireConn
	refused := 0
	for i := range 6 {
		w := dialWire(t, addr)
		w.send(begin)
		w.send(bind[:size/2])
		w.send(bind[size/2 : size])
		// Wait before starting the next session. A session reserves memory in steps as its message arrives, so two
		// sessions that grow at the same time could both be refused.
		eventually(t, fmt.Sprintf("session %d has all its memory, or there is none", i), func() bool {
			return srv.memory.used.Load() >= min(int64(i+1), srv.memory.limit/size)*int64(reservation(size))
		})
		waiting = append(waiting, w)
	}

	for _, w := range waiting {
		w.send(append(bind[size:], rest...))
		said := strings.Join(w.begin(), "\n")
		switch {
		case strings.Contains(said, `C="53200"`):
			refused++
			w.expect("SELECT 1", `D "1"`)
		case !strings.Contains(said, "C SELECT 1"):
			t.Errorf("got %s, want a result or 53200", said)
		}
	}

	if refused == 0 || refused == len(waiting) {
		t.Errorf("%d of %d sessions were refused, want some but not all", refused, len(waiting))
	}
	eventually(t, "all memory is released", func() bool { return srv.memory.used.Load() == 0 })
}

// TestMemoryOfResponses checks that a statement that exceeds the memory budget fails with 53200, and leaves the session
// usable. There is a case for each kind of data that the proxy must hold.
func TestMemoryOfResponses(t *testing.T) {
	need.CIWithRace(t)
	t.Parallel()
	pg := sharedPostgres(t)
	table := wiretest.NewTable()
	for i := range 12 {
		table.Put(fmt.Sprint("more", i), strings.Repeat("v", 1<<20))
	}
	table.Put("big", strings.Repeat("v", 1<<20))
	srv, addr := startProxy(t, Config{Upstream: pg.Addr(), Table: table, Logger: testLogger(t), Memory: 8 << 20})
	w := dialWire(t, addr)

	many := strings.Repeat(", raftable('big')", 12)
	for _, c := range []struct{ name, text, want string }{
		{"a row with a set", "SELECT raftable('x', '1'), repeat('x', 10000000)", "This call changed nothing."},
		{"a large third row", "SELECT raftable('x', g::text), repeat('x', CASE g WHEN 3 THEN 10000000 ELSE 1 END) " +
			"FROM generate_series(1, 4) g", "The writes in the first 2 rows have taken effect"},
		{"rows with values from the table", "SELECT raftable('x', '1')" + many + " FROM generate_series(1, 512)",
			"This call changed nothing."},
		{"the whole table", "SELECT sum(length(raftable(g::text))) FROM generate_series(1, 2) g",
			"This call changed nothing."},
		{"a row of gets", "SELECT raftable('big')" + many, "This call changed nothing."},
	} {
		t.Run(c.name, func(t *testing.T) {
			w.deadline()
			w.send(query(c.text))
			said := strings.Join(w.begin(), "\n")
			if !strings.Contains(said, `C="53200"`) || !strings.Contains(said, c.want) {
				t.Errorf("got %.2000s, want 53200 with %q", said, c.want)
			}
			w.expect("SELECT raftable('none')", "D NULL")
		})
	}

	// A large result succeeds if each of its rows fits into the budget.
	w.send(query("SELECT raftable('x', '1'), repeat('x', 2000000) FROM generate_series(1, 20)"))
	if said := w.begin(); len(said) != 23 || said[21] != "C SELECT 20" {
		t.Errorf("got %d messages, with %.200s near the end; want 23, with SELECT 20", len(said), said[max(0, len(said)-2)])
	}
	eventually(t, "all memory is released", func() bool { return srv.memory.used.Load() == 0 })
}

// movingTable is a wiretest.Table that can be replaced by a new one. Each list reads the memory of the table
// that was current when it began, as with the real table.
type movingTable struct {
	*wiretest.Table
	now  atomic.Pointer[tableMemory]
	held atomic.Int64 // bytes that are still referenced
}

// tableMemory is the memory of a table with many rows that have the same value.
type tableMemory struct {
	number uint64
	rows   int
	value  []byte
}

func (m *tableMemory) size() int { return m.rows * len(m.value) }

// move replaces the current table with a new one that has the given number of rows.
func (t *movingTable) move(rows int) {
	number := uint64(1)
	if m := t.now.Load(); m != nil {
		number = m.number + 1
	}
	m := &tableMemory{number, rows, bytes.Repeat([]byte{'a' + byte(number)}, 1<<20)}
	t.held.Add(int64(m.size()))
	runtime.AddCleanup(m, func(n int) { t.held.Add(-int64(n)) }, m.size())
	t.now.Store(m)
}

func (t *movingTable) Picture() (picture.Picture, error) {
	p, err := t.Table.Picture()
	return movingPicture{p, t.now.Load()}, err
}

// movingPicture is a Picture of a movingTable. Its lists return the rows that the table had when the Picture was taken.
type movingPicture struct {
	picture.Picture
	memory *tableMemory
}

func (p movingPicture) Range(_, _ string) (next func() (key, value []byte, ok bool)) {
	m, row := p.memory, 0
	return func() ([]byte, []byte, bool) {
		if row == m.rows {
			return nil, nil, false
		}
		row++
		return fmt.Appendf(nil, "k%03d", row), m.value, true
	}
}

func (t *movingTable) Memory() (generation uint64, shared, own int) {
	m := t.now.Load()
	return m.number, m.size(), 0
}

// TestSlowLists checks that clients that stop reading in the middle of a list cannot keep more old versions of the
// table alive than the memory budget allows. Twenty clients each list a new version of a 40 MiB table, and stop
// reading. The oldest lists must fail, and the others must return the table as it was when they began.
func TestSlowLists(t *testing.T) {
	need.CI(t)
	extendTimeout(t)
	pg := sharedPostgres(t)
	table := &movingTable{Table: wiretest.NewTable()}
	const limit = 400 << 20
	srv, addr := startProxy(t, Config{Upstream: pg.Addr(), Table: table, Logger: testLogger(t), Memory: limit})

	var slow []*wireConn
	for i := range 20 {
		table.move(40)
		w := dialWire(t, addr)
		if i%2 == 0 {
			w.send(query("SELECT * FROM raftable()"))
		} else {
			w.send(encodeLines(t, `parse "" "SELECT * FROM raftable()"`, `bind "" ""`, `execute "" 0`, "sync"))
		}
		for typ := byte(0); typ != 'D'; { // read until the list's first row
			var err error
			typ, _, err = w.read()
			if err != nil {
				t.Fatal(err)
			}
		}
		slow = append(slow, w)
	}

	eventually(t, "the memory of earlier tables is released", func() bool {
		runtime.GC()
		return table.held.Load() <= limit+int64(table.now.Load().size())
	})
	if used := srv.memory.used.Load(); used > limit || used < limit/2 {
		t.Errorf("%d MiB are in use, want %d to %d", used>>20, limit>>21, limit>>20)
	}

	whole, cut := 0, 0
	for i, w := range slow {
		w.deadline()
		rows, refused := 1, false
		for typ := byte(0); typ != 'Z'; {
			var body []byte
			var err error
			typ, body, err = w.read()
			if err != nil {
				t.Fatal(err)
			}
			switch typ {
			case 'D':
				rows++
				if body[len(body)-1] != 'a'+byte(i+1) {
					t.Fatalf("list %d has a value of another table", i)
				}
			case 'E':
				refused = true
				if !bytes.Contains(body, []byte("C53200\x00")) {
					t.Errorf("list %d ended with %s, want 53200", i, transcribe('E', body))
				}
			}
		}

		switch {
		case refused:
			cut++
		case rows == 40:
			whole++
		default:
			t.Errorf("list %d has %d rows, want 40", i, rows)
		}
		w.c.Close()
	}

	if whole < 4 || cut < 4 {
		t.Errorf("%d lists are complete, %d were cut off; want at least 4 of each", whole, cut)
	}
	eventually(t, "all memory is released", func() bool { return srv.memory.used.Load() == 0 })
}

// TestMemoryOfProcess checks that the heap stays within a small multiple of the memory budget during statements that
// would otherwise need many GiB.
func TestMemoryOfProcess(t *testing.T) {
	need.CIWithRace(t)
	row, sessions := "1e9", 40
	if need.BelowNight() {
		// A smaller load for quick runs. It would still exceed the heap limit if the proxy buffered it.
		row, sessions = "4e8", 14
	}
	extendTimeout(t)

	pg := sharedPostgres(t)
	table := wiretest.NewTable()
	table.Put("big", strings.Repeat("v", 1<<20))
	const limit = 64 << 20
	srv, addr := startProxy(t, Config{Upstream: pg.Addr(), Table: table, Logger: testLogger(t), Memory: limit})
	// Use about the heap limit that a node with this memory budget would set.
	defer debug.SetMemoryLimit(debug.SetMemoryLimit(limit / 2 * 3))
	runtime.GC()

	var peak uint64
	watch := func() {
		var m runtime.MemStats
		runtime.ReadMemStats(&m)
		peak = max(peak, m.HeapInuse)
	}
	refusedOrDone := func(w *wireConn) {
		t.Helper()
		for typ := byte(0); typ != 'Z'; watch() {
			var body []byte
			var err error
			typ, body, err = w.read()
			if err != nil {
				t.Fatal(err)
			}
			if typ == 'E' && !bytes.Contains(body, []byte("C53200\x00")) {
				t.Errorf("got %s, want no error or 53200", transcribe('E', body))
			}
		}
	}

	w := dialWire(t, addr)
	for _, text := range []string{
		"SELECT raftable('x', '1')" + strings.Repeat(", raftable('big')", 100) + " FROM generate_series(1, 512)",
		"SELECT raftable('x', '1')" + strings.Repeat(", raftable('big')", 10) + " FROM generate_series(1, 20)",
		"SELECT raftable('x', '1'), repeat('x', " + row + "::int)",
		"SELECT raftable('x', '1'), repeat('x', 15e6::int) FROM generate_series(1, 20)",
	} {
		w.deadline()
		w.send(query(text))
		refusedOrDone(w)
	}

	// Each session sends half of a value of 60 MB.
	const size = 60_000_000
	bind := frame('B', "\x00\x00\x00\x00\x00\x01"+string(binary.BigEndian.AppendUint32(nil, size))+
		strings.Repeat("v", size)+"\x00\x00")
	for range sessions {
		w := dialWire(t, addr)
		w.send(frame('P', "\x00SELECT raftable('k', $1)\x00\x00\x00"))
		w.deadline()
		w.send(bind[:size/2]) // returns once the proxy has read all but the data in the socket buffers
		watch()
	}

	t.Logf("the heap had at most %d MiB", peak>>20)
	// Allow for two copies of the value that the test itself holds.
	if peak > 4*limit+uint64(2*size) {
		t.Errorf("the heap had %d MiB, want at most %d", peak>>20, (4*limit+2*size)>>20)
	}
	if used := srv.memory.used.Load(); used > limit {
		t.Errorf("%d MiB are held, want at most %d", used>>20, limit>>20)
	}
}

// TestMemoryOfNames checks that prepared statements and cursors count against the memory budget. It creates them with
// long query strings until the proxy refuses one. Dropping them must release the memory.
func TestMemoryOfNames(t *testing.T) {
	need.CIWithRace(t)
	t.Parallel()
	pg := sharedPostgres(t)
	srv, addr := startProxy(t, Config{
		Upstream: pg.Addr(), Table: wiretest.NewTable(), Logger: testLogger(t), Memory: 2 << 20,
	})
	long := strings.Repeat("x", 50_000)
	w := dialWire(t, addr)

	for _, c := range []struct {
		name       string
		ready, one string // script lines for the setup, and for one new statement or cursor, numbered by %d
		free       string
	}{
		{"statements of the protocol", `query "BEGIN"`, `parse "s%d" "SELECT raftable('k'), '` + long + `'"`,
			`query "ROLLBACK; DEALLOCATE ALL"`},
		{"statements of SQL", `query "BEGIN"`, `query "PREPARE s%d AS SELECT raftable('k'), '` + long + `'"`,
			`query "ROLLBACK; DEALLOCATE ALL"`},
		{"cursors", `query "BEGIN"`, `query "DECLARE c%d CURSOR FOR SELECT raftable('k', '1'), '` + long + `'"`,
			`query "ROLLBACK"`},
	} {
		t.Run(c.name, func(t *testing.T) {
			w.roundTrip(encodeLines(t, c.ready))

			made := 0
			for refused := false; !refused; made++ {
				if made > 100 {
					t.Fatal("there is memory for all of them")
				}
				one := encodeLines(t, fmt.Sprintf(c.one, made))
				if one[0] == 'P' {
					one = append(one, syncMessage...)
				}
				w.deadline()
				w.send(one)
				said := strings.Join(w.begin(), "\n")
				refused = strings.Contains(said, `C="53200"`)
				if !refused && strings.Contains("\n"+said, "\nE ") {
					t.Fatalf("got %.500s, want no error or 53200", said)
				}
			}

			if made < 10 {
				t.Errorf("there is memory for %d, want at least 9", made-1)
			}
			w.roundTrip(encodeLines(t, c.free))
			w.roundTrip(query("SELECT raftable('none')"))
			eventually(t, "the memory is released", func() bool { return srv.memory.used.Load() == 0 })
		})
	}
}
