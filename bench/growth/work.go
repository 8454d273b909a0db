package main

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"os/exec"
	"strconv"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"
	"golang.org/x/sync/errgroup"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
)

// work is a kind of work with its usual size.
type work struct {
	name string
	size int
	run  func(*trial)
}

var works = []work{
	{"keys: set, list and delete", 20_000, func(t *trial) {
		t.rows("raftable('k/' || g, 'v')")
		t.exec("SELECT * FROM raftable()")
		t.rows("raftable('k/' || g, NULL)")
	}},
	{countOfKeys, 15_000, func(t *trial) {
		for range 10 {
			t.exec("SELECT count(*) FROM raftable() WHERE key LIKE 'k/%'")
		}
	}},
	{"counters: create and expire", 20_000, func(t *trial) {
		t.rows("raftable_add('k/' || g, 1, '2s')")
		t.awaitExpiry()
	}},
	{"leases: acquire and expire", 5_000, func(t *trial) {
		t.rows("raftable_lease('k/' || g, 'v', '2s')")
		t.awaitExpiry()
	}},
	{"locks of one transaction", 2_000, func(t *trial) {
		t.exec("BEGIN")
		t.rows("raftable_lock('l' || g)")
		t.rows("raftable_lock('l' || g)")
		t.exec("COMMIT; SELECT raftable_lock('l1')")
	}},
	{"waiters for one lock", 40, waiters},
	{"listeners with 20 keys each", 40, listeners},
	{"channels of one listener", 1_000, func(t *trial) {
		t.exec(t.repeat(`LISTEN "raftable:#/";`))
		t.rows("raftable(g || '/', 'v')")
		t.notifications(t.conn, t.size)
	}},
	{"etcd watches", 50, watches},
	{"sessions with 20 gets each", 40, func(t *trial) {
		for range t.size {
			t.conn = t.connect()
			for range 20 {
				t.exec("SELECT raftable('first')")
			}
		}
	}},
	{"prepared statements", 500, func(t *trial) {
		t.exec(t.repeat("PREPARE p# AS SELECT raftable('k'), #;"))
		t.exec("DO 'BEGIN END'")
		t.exec(t.repeat("EXECUTE p#;"))
	}},
	{"savepoints with writes at commit", 500, func(t *trial) {
		t.exec("BEGIN; SAVEPOINT first; SELECT raftable_lock('l')")
		t.batch("SELECT raftable_on_commit($1, 'v')", "SAVEPOINT s", "ROLLBACK TO s", "RELEASE s")
		t.exec("COMMIT")
	}},
	{"rows with a get", 100_000, func(t *trial) { t.rows("raftable('k/' || g)") }},
	{"rows that add to one key", 20_000, func(t *trial) { t.rows("raftable_add('k', g)") }},
	{"a batch of sets", 10_000, func(t *trial) { t.batch("SELECT raftable($1, 'v')") }},
	{"a query string of sets", 1_000, func(t *trial) {
		t.exec("BEGIN;" + t.repeat("SELECT raftable('k/#', 'v');") + "COMMIT")
	}},
	{exportBesideSessions, 40_000, func(t *trial) {
		t.fail(exec.CommandContext(t.ctx, *program, "export", "--admin", t.node.Admin, "--prefix", "flag/").Run())
	}},
	{adminBesideSockets, 100, adminConnections},
}

const (
	countOfKeys          = "keys with values of 1 kB, counted ten times"
	exportBesideSessions = "web sessions beside an export of 100 keys"
	adminBesideSockets   = "admin connections, and 16 other sockets for each"
)

// preparations fill the table, or open sockets, for some kinds of work. They are not measured.
var preparations = map[string]func(*trial){
	countOfKeys: func(t *trial) {
		t.rows("raftable('k/' || g, repeat('v', 1000))")
		t.exec("SELECT * FROM raftable() WHERE key LIKE 'k/1/%'") // the first list with a prefix sorts all new keys
	},
	adminBesideSockets: func(t *trial) { t.openConnections(8 * t.size) },
	exportBesideSessions: func(t *trial) {
		t.exec("SELECT raftable('flag/' || g, 'on') FROM generate_series(1, 100) g")
		const step = 20_000
		for first := 1; first <= t.size; first += step {
			t.exec(fmt.Sprintf("SELECT raftable_expiring('session/' || md5(g::text), repeat('v', 100), '1h') "+
				"FROM generate_series(%d, %d) g", first, min(first+step-1, t.size)))
		}
		t.exec("SELECT * FROM raftable() WHERE key LIKE 'flag/%'") // the first list with a prefix sorts all new keys
	},
}

// trial is one run of a kind of work. After an error, its methods do nothing.
type trial struct {
	ctx  context.Context
	node *group.Node
	conn *pgx.Conn
	size int
	err  error
}

func (t *trial) fail(err error) { t.err = cmp.Or(t.err, err) }

// connect returns a connection that is closed at the end of the trial.
func (t *trial) connect() (conn *pgx.Conn) {
	if t.err == nil {
		conn, t.err = pgx.Connect(t.ctx, t.node.URL())
	}
	if conn != nil {
		context.AfterFunc(t.ctx, func() { _ = conn.PgConn().Conn().Close() })
	}
	return conn
}

func (t *trial) exec(sql string) {
	if t.err == nil {
		_, t.err = t.conn.Exec(t.ctx, sql)
	}
}

// rows selects an expression for each number g up to the size.
func (t *trial) rows(expression string) {
	t.exec(fmt.Sprintf("SELECT %s FROM generate_series(1, %d) g", expression, t.size))
}

// repeat repeats a text, with each number up to the size in place of #.
func (t *trial) repeat(text string) string {
	var all strings.Builder
	for i := range t.size {
		all.WriteString(strings.ReplaceAll(text, "#", strconv.Itoa(i+1)))
	}
	return all.String()
}

// batch repeats statements in one pipeline. The first statement gets a new key each time.
func (t *trial) batch(first string, others ...string) {
	b := &pgx.Batch{}
	for i := range t.size {
		b.Queue(first, fmt.Sprint("k/", i))
		for _, sql := range others {
			b.Queue(sql)
		}
	}
	if t.err == nil {
		t.err = t.conn.SendBatch(t.ctx, b).Close()
	}
}

// awaitExpiry waits until the last key has expired.
func (t *trial) awaitExpiry() {
	for value := new(string); value != nil && t.err == nil; time.Sleep(100 * time.Millisecond) {
		t.err = t.conn.QueryRow(t.ctx, "SELECT raftable($1)", fmt.Sprint("k/", t.size)).Scan(&value)
	}
}

func (t *trial) notifications(conn *pgx.Conn, n int) {
	for ; n > 0 && t.err == nil; n-- {
		_, t.err = conn.WaitForNotification(t.ctx)
	}
}

func waiters(t *trial) {
	t.exec("BEGIN; SELECT raftable_lock('l')")
	var all errgroup.Group
	for range t.size {
		if conn := t.connect(); conn != nil {
			all.Go(func() error {
				_, err := conn.Exec(t.ctx, "BEGIN; SELECT raftable_lock('l'); COMMIT")
				return err
			})
		}
	}
	t.exec("COMMIT")
	t.fail(all.Wait())
}

func listeners(t *trial) {
	const keys = 20
	conns := make([]*pgx.Conn, t.size)
	for i := range conns {
		t.conn = t.connect()
		t.exec(fmt.Sprintf(`LISTEN "raftable:%d/"`, i))
		conns[i] = t.conn
	}
	t.exec(fmt.Sprintf("SELECT raftable(g %% %d || '/' || g, 'v') FROM generate_series(1, %d) g", t.size, keys*t.size))
	for _, conn := range conns {
		t.notifications(conn, keys)
	}
}

// watches watches many keys, and then puts each key once.
func watches(t *trial) {
	type object = map[string]any
	post := func(path string, request object) (next func()) {
		body, _ := json.Marshal(request) // it has only maps and bytes
		req, _ := http.NewRequestWithContext(t.ctx, http.MethodPost, "http://"+t.node.Etcd+path, bytes.NewReader(body))
		resp, err := http.DefaultClient.Do(req) // the end of the context closes the body
		if err == nil && resp.StatusCode != http.StatusOK {
			err = fmt.Errorf("%s: %s", path, resp.Status)
		}
		if err != nil {
			return func() { t.fail(err) }
		}
		messages := json.NewDecoder(resp.Body)
		return func() { t.fail(messages.Decode(&object{})) }
	}

	streams := make([]func(), t.size)
	for i := range streams {
		streams[i] = post("/v3/watch", object{"create_request": object{"key": fmt.Append(nil, i)}})
		streams[i]()
	}
	for i := 0; i < len(streams) && t.err == nil; i++ {
		post("/v3/kv/put", object{"key": fmt.Append(nil, i)})()
		streams[i]()
	}
}

// openConnections opens connections that the node has no part in. They stay open until the end of the trial.
func (t *trial) openConnections(n int) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.fail(err)
		return
	}
	defer l.Close()

	keep := func(c net.Conn, err error) {
		t.fail(err)
		if err == nil {
			_ = c.(*net.TCPConn).SetLinger(0) // leave nothing in TIME_WAIT for the next trial
			context.AfterFunc(t.ctx, func() { _ = c.Close() })
		}
	}
	for ; n > 0 && t.err == nil; n-- {
		keep(net.Dial("tcp", l.Addr().String()))
		if t.err == nil {
			keep(l.Accept())
		}
	}
}

// adminConnections gets a key repeatedly, each time on a new connection to the admin port.
func adminConnections(t *trial) {
	for i := 0; i < t.size && t.err == nil; i++ {
		req, _ := http.NewRequestWithContext(t.ctx, http.MethodGet, "http://"+t.node.Admin+"/v1/keys/first", nil)
		req.Close = true
		resp, err := http.DefaultClient.Do(req)
		if err != nil {
			t.fail(err)
			return
		}
		_ = resp.Body.Close()
		if resp.StatusCode != http.StatusOK {
			t.fail(fmt.Errorf("the admin port responds with %s", resp.Status))
		}
	}
}
