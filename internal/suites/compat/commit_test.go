package compat

import (
	"context"
	"flag"
	"fmt"
	"maps"
	"math/rand/v2"
	"net"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgproto3"
	"github.com/rs/zerolog"

	"github.com/raftproxy/raftproxy/cluster"
	"github.com/raftproxy/raftproxy/internal/change"
	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/pgbouncer"
	"github.com/raftproxy/raftproxy/proxy"
)

var commitRuns = flag.Int("commitruns", 200, "number of conversations of each client in TestOnCommit")

const commitSchema = `CREATE TABLE parent (id int PRIMARY KEY);
CREATE TABLE child (id int REFERENCES parent DEFERRABLE INITIALLY DEFERRED);
CREATE FUNCTION reset_all() RETURNS void LANGUAGE plpgsql AS 'BEGIN RESET ALL; END';
CREATE PROCEDURE commit_and_fail() LANGUAGE plpgsql AS 'BEGIN COMMIT; PERFORM 1/0; END'`

// TestOnCommit checks that raftable_on_commit() follows transactions exactly as pg_notify() does. Each random
// conversation runs twice: directly on PostgreSQL with pg_notify(), and through the proxy with raftable_on_commit() or
// with both. Each committed transaction must produce one Raft command with the keys that it notified, and the client
// must get the same command tags and errors. The conversations have savepoints, errors and pipelines, and run on a
// primary, on a standby and through PgBouncer.
func TestOnCommit(t *testing.T) {
	need.CI(t)
	zerolog.SetGlobalLevel(zerolog.WarnLevel)
	logger := zerolog.New(zerolog.NewTestWriter(t))

	pg := pgtest.New(t, pgtest.Options{Config: []string{"max_prepared_transactions = 20"}})
	if err := pgtest.Execute(t.Context(), pg.URL(), commitSchema); err != nil {
		t.Fatal(err)
	}

	table := &recordedTable{Node: startTable(t, logger), commands: map[string][]string{}}
	serve := func(t *testing.T, upstream string) string {
		_, host, port := serveTable(t, proxy.Config{Upstream: upstream, Table: table, Logger: logger})
		return net.JoinHostPort(host, port)
	}
	pool := func(t *testing.T, addr string) string {
		needDriver(t, "pgbouncer", pgbouncer.Program(), "--version")
		host, port, _ := net.SplitHostPort(addr)
		return "127.0.0.1:" + startPgBouncer(t, host, port, pgtest.Superuser)
	}

	t.Run("primary", func(t *testing.T) { judge(t, pg, table, route{addr: serve(t, pg.Addr())}) })
	t.Run("standby", func(t *testing.T) {
		standby, err := pg.Standby(t.Context(), "", "")
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = standby.Close() })
		judge(t, pg, table, route{addr: serve(t, standby.Addr()), standby: true})
	})
	t.Run("PgBouncer before", func(t *testing.T) {
		judge(t, pg, table, route{addr: pool(t, serve(t, pg.Addr())), pooled: true})
	})
	t.Run("PgBouncer after", func(t *testing.T) {
		judge(t, pg, table, route{addr: serve(t, pool(t, pg.Addr())), pooled: true})
	})
}

// route is the address through which a client reaches the proxy, and the restrictions of that setup.
type route struct {
	addr    string
	standby bool // the server is a standby, where statements can neither write nor notify
	pooled  bool // PgBouncer is in the path, so a client has no session state and sends one request group at a time
}

// recordedTable is a table that records the keys of each Commit call, grouped by the client that wrote them. It finds
// the client from the keys, which have the form CLIENT/KEY.
type recordedTable struct {
	*cluster.Node
	mu       sync.Mutex
	commands map[string][]string
}

func (r *recordedTable) Commit(ctx context.Context, sets []change.Pair, holder uint64) error {
	err := r.Node.Commit(ctx, sets, holder)
	var keys []string
	for _, c := range sets {
		keys = append(keys, string(c.Key))
	}
	client, _, _ := strings.Cut(keys[0], "/")
	r.mu.Lock()
	defer r.mu.Unlock()
	r.commands[client] = append(r.commands[client], strings.Join(keys, " "))
	return err
}

func (r *recordedTable) take(client string) []string {
	r.mu.Lock()
	defer r.mu.Unlock()
	defer delete(r.commands, client)
	return r.commands[client]
}

// judge runs random conversations over a route, and compares each with a direct run on PostgreSQL. It uses several
// concurrent clients, so that a pooler has to share its connections.
func judge(t *testing.T, pg *pgtest.Server, table *recordedTable, to route) {
	var all sync.WaitGroup
	var mu sync.Mutex
	counts := map[string]int{}
	for i := range pooledConnections + 1 {
		name := "client" + strconv.Itoa(i)
		listener, err := pgx.Connect(t.Context(), pg.URL())
		if err != nil {
			t.Fatal(err)
		}
		defer func() { _ = listener.Close(context.Background()) }()
		run(t, listener, "LISTEN "+name)

		direct := dialTalker(t, pg.Addr(), name, listener)
		r := rand.New(rand.NewPCG(need.Seed(t), uint64(i)+uint64(len(t.Name()))<<8))

		all.Go(func() {
			var proxied *talker
			for n := 0; n < *commitRuns && !t.Failed(); n++ {
				// Reconnect regularly. The proxy remembers which kinds of statements a session has prepared, so new
				// sessions take other code paths.
				if n%5 == 0 {
					if proxied != nil {
						_ = proxied.conn.Close()
					}
					proxied = dialTalker(t, to.addr, name, listener)
				}
				c := newCommitConversation(r, to)
				said, err := compareCommits(c, direct, proxied, table, !to.standby && r.IntN(2) == 0)
				if err != nil {
					t.Errorf("%v\nin the conversation\n%s", err, c)
				}

				mu.Lock()
				for _, what := range said {
					counts[what]++
				}
				mu.Unlock()
			}
		})
	}
	all.Wait()

	for _, what := range slices.Sorted(maps.Keys(counts)) {
		t.Logf("%7d %s", counts[what], what)
	}
	if n := counts["conversations"]; !t.Failed() && (counts["commands"] < n/2 || counts[refusedInPipeline] > n/10) {
		t.Errorf("%d commands and %d refusals in %d conversations prove too little",
			counts["commands"], counts[refusedInPipeline], n)
	}
}

// compareCommits runs a conversation directly on PostgreSQL with pg_notify(), and through the proxy with
// raftable_on_commit(). It returns an error if the results differ. If the both parameter is true, the statements sent
// through the proxy also call pg_notify(). The returned strings, such as command tags, name what has happened, so that
// the caller can count them.
func compareCommits(c commitConversation, direct, proxied *talker, table *recordedTable, both bool) ([]string, error) {
	const notify = "pg_notify('CLIENT', pg_current_xact_id() || ' CLIENT/' || $1)"
	const keep = "raftable_on_commit('CLIENT/' || $1, 'v')"

	wantSaid, err := direct.talk(c, notify)
	want, err2 := direct.finish(wantSaid)
	if err != nil || err2 != nil {
		return nil, fmt.Errorf("without the proxy: %v, %v", err, err2)
	}

	calls := keep
	if both {
		calls += ", " + notify
	}
	said, err := proxied.talk(c, calls)
	// No wait is needed: the proxy must apply the writes before it sends its last response.
	applied := table.take(proxied.name)
	delivered, err2 := proxied.finish(said)
	if late := table.take(proxied.name); err != nil || err2 != nil || late != nil {
		return nil, fmt.Errorf("%v, %v, and the late commands %q after %q", err, err2, late, said)
	}

	if diff := cmp.Diff(delivered, applied); both && diff != "" {
		return nil, fmt.Errorf("-delivered +applied:\n%s%q", diff, said)
	}
	if slices.Contains(said, refusedInPipeline) {
		return []string{"conversations", refusedInPipeline}, nil
	}
	if diff := cmp.Diff(want, applied) + cmp.Diff(wantSaid, said); diff != "" {
		return nil, fmt.Errorf("-PostgreSQL +proxy:\n%s%q", diff, said)
	}
	return append(slices.Concat(said, slices.Repeat([]string{"commands"}, len(applied))), "conversations"), nil
}

const refusedInPipeline = "refused in a pipeline"

// commitConversation is a series of rounds. The client sends all statements of a round before it reads a response.
type commitConversation []round

type round struct {
	form       string
	statements []string // CALLS(key) is a placeholder for the raftable_on_commit or pg_notify calls
}

func (c commitConversation) String() (s string) {
	for _, r := range c {
		s += fmt.Sprintf("\t%s: %q\n", r.form, r.statements)
	}
	return s
}

// namedStatements are sent as named prepared statements if a round's form is "named". All other statements are sent
// unnamed. A session prepares each entry once, before the first conversation that uses it.
var namedStatements = []string{
	"BEGIN", "COMMIT", "END", "ROLLBACK", "ABORT", "COMMIT AND CHAIN", "ROLLBACK AND CHAIN", "SAVEPOINT a", "SAVEPOINT b",
	"RELEASE a", "RELEASE b",
	"ROLLBACK TO a", "ROLLBACK TO b", "PREPARE TRANSACTION 'CLIENT'", "RESET ALL", "CALL commit_and_fail()",
	"DO 'BEGIN COMMIT; END'",
}

func newCommitConversation(r *rand.Rand, to route) (c commitConversation) {
	one := func(of ...string) string { return of[r.IntN(len(of))] }
	var statements, savepoints []string
	for i := range 2 + r.IntN(16) {
		key := "'" + strconv.Itoa(i) + "'"
		s := ""
		switch n := r.IntN(100); {
		case i == 0 && n < 70, n < 3:
			s = "BEGIN"
		case n < 27:
			s = "SELECT CALLS(" + key + ")"
		case n < 38:
			rows := "SELECT CALLS(" + key + " || '.' || g) FROM generate_series(1, 3) g"
			s = one(rows, rows, "COPY ("+rows+") TO STDOUT", "INSERT INTO child VALUES (NULL) RETURNING CALLS("+key+")",
				"DECLARE c"+strconv.Itoa(i)+" NO SCROLL CURSOR FOR "+rows+"\nFETCH 2 FROM c"+strconv.Itoa(i))
		case n < 54 && slices.Contains(statements, "BEGIN"):
			savepoints = append(savepoints, one("a", "b"))
			s = one("", "", "", "RESET ALL\n", "SELECT reset_all()\n") + "SAVEPOINT " + savepoints[len(savepoints)-1]
		case n < 73 && len(savepoints) > 0:
			s = one("", "", "", "SELECT 1/0\n") + one("ROLLBACK TO ", "ROLLBACK TO ", "ROLLBACK TO ", "RELEASE ") +
				one(savepoints...)
		case n < 73:
			s = "SELECT CALLS(" + key + ")"
		case n < 84:
			s = one("COMMIT", "END", "COMMIT\nBEGIN", "COMMIT AND CHAIN", "COMMIT AND CHAIN", "ROLLBACK",
				"ABORT\nBEGIN", "ROLLBACK AND CHAIN",
				"ROLLBACK AND CHAIN\nSET TRANSACTION ISOLATION LEVEL REPEATABLE READ", "PREPARE TRANSACTION 'CLIENT'")
			savepoints = nil
		case n < 88:
			s = one("SELECT 1/0", "INSERT INTO child VALUES (1)", "INSERT INTO child VALUES (1)",
				"SELECT CALLS("+key+" || g), 1/(3 - g) FROM generate_series(1, 3) g")
		case n < 93:
			s = one("DO 'BEGIN COMMIT; END'", "/* */ do 'BEGIN ROLLBACK; END'", "CALL commit_and_fail()",
				"DO 'BEGIN RESET ALL; END'", "DO 'BEGIN PERFORM 1/0; EXCEPTION WHEN others THEN END'")
		default:
			s = one("SELECT 1", "RESET ALL", "RESET ALL")
		}
		writes := strings.HasPrefix(s, "INSERT") || strings.HasPrefix(s, "PREPARE")
		if !to.standby || !writes {
			statements = append(statements, strings.Split(s, "\n")...)
		}
	}

	if len(savepoints) > 0 && r.IntN(2) == 0 {
		statements = append(statements, "ROLLBACK TO "+one(savepoints...))
	}

	for statements = append(statements, one("COMMIT", "COMMIT", "COMMIT", "SELECT 1")); len(statements) > 0; {
		n := min(len(statements), 1+r.IntN(3)*r.IntN(5))
		form := one("string", "pipeline")
		if call := slices.IndexFunc(statements[:n], callsPattern.MatchString); call >= 0 && r.IntN(2) == 0 {
			// Cut the batch of statements off after its first raftable call. Otherwise almost every batch would contain
			// a call.
			n = call + 1
		}

		if !to.pooled {
			form = one(form, form, "queries", "synced", "named", "named")
		}
		c = append(c, round{form, statements[:n]})
		statements = statements[n:]
	}
	return c
}

// talker is a client that sends raw protocol messages.
type talker struct {
	name     string          // the client's name, which is also its notification channel
	prepared map[string]bool // the entries of namedStatements that this session has prepared
	conn     net.Conn
	wire     *pgproto3.Frontend
	listener *pgx.Conn
}

func dialTalker(t *testing.T, addr, name string, listener *pgx.Conn) *talker {
	c, err := pgconn.Connect(t.Context(), "postgres://postgres@"+addr+"/postgres?sslmode=disable")
	if err != nil {
		t.Fatal(err)
	}
	if err := c.SyncConn(t.Context()); err != nil { // pgconn may still read in the background
		t.Fatal(err)
	}
	raw, err := c.Hijack()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = raw.Conn.Close() })
	return &talker{name: name, prepared: map[string]bool{}, conn: raw.Conn, wire: raw.Frontend, listener: listener}
}

var callsPattern = regexp.MustCompile(`CALLS\(([^)]*)\)`)

// talk runs a conversation, and returns the command tags, errors, notices and transaction statuses in the responses.
func (k *talker) talk(c commitConversation, calls string) (said []string, err error) {
	expand := func(s string) string {
		return strings.ReplaceAll(callsPattern.ReplaceAllString(s, calls), "CLIENT", k.name)
	}

	for _, r := range c {
		for _, s := range r.statements {
			if n := slices.Index(namedStatements, s); n >= 0 && r.form == "named" && !k.prepared[s] {
				k.wire.Send(&pgproto3.Parse{Name: strconv.Itoa(n), Query: expand(s)})
				k.prepared[s] = true
			}
		}
	}
	k.wire.Send(&pgproto3.Sync{})
	if _, err := k.read(nil, 1); err != nil {
		return nil, err
	}

	for _, r := range c {
		statements := r.statements
		groups := 0
		if r.form == "string" {
			statements = []string{strings.Join(statements, "; ")}
		}
		for i, s := range statements {
			if r.form == "string" || r.form == "queries" {
				k.wire.Send(&pgproto3.Query{String: expand(s)})
				groups++
				continue
			}

			bind := &pgproto3.Bind{}
			if n := slices.Index(namedStatements, s); n >= 0 && r.form == "named" {
				bind.PreparedStatement = strconv.Itoa(n)
			} else {
				k.wire.Send(&pgproto3.Parse{Query: expand(s)})
			}
			k.wire.Send(bind)
			k.wire.Send(&pgproto3.Execute{})
			if r.form == "synced" || i == len(statements)-1 {
				k.wire.Send(&pgproto3.Sync{})
				groups++
			}
		}

		said, err = k.read(said, groups)
		if err != nil {
			return said, err
		}
	}
	return said, nil
}

// read flushes the queued messages, and reads the responses to the given number of request groups. It appends a summary
// of each response to the said slice.
func (k *talker) read(said []string, groups int) ([]string, error) {
	_ = k.conn.SetDeadline(time.Now().Add(runLimit))
	err := k.wire.Flush()
	for err == nil && groups > 0 {
		var m pgproto3.BackendMessage
		m, err = k.wire.Receive()
		switch m := m.(type) {
		case *pgproto3.CommandComplete:
			said = appendSaid(said, string(m.CommandTag))
		case *pgproto3.NoticeResponse:
			said = append(said, "notice "+m.Code)
		case *pgproto3.ErrorResponse:
			said = appendSaid(said, "error "+m.Code)
			if strings.HasPrefix(m.Message, "CALL, DO and") {
				said = append(said, refusedInPipeline)
			}
		case *pgproto3.ReadyForQuery:
			said = append(said, "ready "+string(m.TxStatus))
			groups--
		}
	}
	return said, err
}

// appendSaid appends a command tag or an error to a transcript. For a PREPARE TRANSACTION in a query string, it drops
// PostgreSQL's preceding "no transaction in progress" warning, which does not occur through the proxy because the proxy
// opens a transaction block.
func appendSaid(said []string, what string) []string {
	prepares := slices.Contains([]string{"PREPARE TRANSACTION", "error 0A000", "error 23503", "error 42710"}, what)
	if last := len(said) - 1; prepares && last >= 0 && said[last] == "notice 25P01" {
		said = said[:last]
	}
	return append(said, what)
}

// finish rolls back any open or prepared transaction that a conversation has left. It returns the notified keys, with
// one string for each committed transaction.
func (k *talker) finish(said []string) (delivered []string, err error) {
	ctx, cancel := context.WithTimeout(context.Background(), runLimit)
	defer cancel()

	k.wire.Send(&pgproto3.Query{String: "ROLLBACK"})
	_, err = k.read(nil, 1)
	if err == nil && slices.Contains(said, "PREPARE TRANSACTION") {
		_, err = k.listener.Exec(ctx, "ROLLBACK PREPARED '"+k.name+"'")
	}
	if err == nil {
		_, err = k.listener.Exec(ctx, "NOTIFY "+k.name)
	}

	for last := ""; err == nil; {
		var n *pgconn.Notification
		n, err = k.listener.WaitForNotification(ctx)
		if err != nil || n.Payload == "" {
			break
		}
		xid, key, _ := strings.Cut(n.Payload, " ")
		if xid == last {
			delivered[len(delivered)-1] += " " + key
		} else {
			delivered = append(delivered, key)
			last = xid
		}
	}
	return delivered, err
}
