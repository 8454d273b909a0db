package proxy

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/raftproxy/raftproxy/internal/holder"
	"github.com/raftproxy/raftproxy/internal/postgres/pgwire"
	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/testing/pgbouncer"
	"github.com/raftproxy/raftproxy/internal/testing/wiretest"
)

const rigInspectLimit = 64 << 10

// PostgreSQL accepts these statements, but the proxy cannot parse a query string that contains one.
var (
	tooDeep  = "SELECT 0" + strings.Repeat("+1", 1500)
	tooLarge = "SELECT length('" + strings.Repeat("x", rigInspectLimit) + "')"
)

// lockTable is a table that records lock requests. It returns the fencing token 1 for every lock.
type lockTable struct {
	*wiretest.Table
	requests sync.Map // holder.Request by ID
}

func (l *lockTable) Lock(ctx context.Context, r holder.Request) ([]uint64, error) {
	l.requests.Store(r.ID, r)
	tokens, err := l.Table.Lock(ctx, r)
	return slices.Repeat([]uint64{1}, len(tokens)), err
}

// holders returns one lock request for each transaction that holds a lock.
func (l *lockTable) holders() (all []holder.Request) {
	for id, r := range l.requests.Range {
		if l.Holds(id.(uint64)) {
			all = append(all, r.(holder.Request))
		}
	}
	return all
}

// rigSchema creates the test tables, and SQL versions of the raftable functions in the "reference" schema, which only
// direct connections use. It defines holds(name) twice. Through the proxy, holds reports whether the transaction really
// holds the advisory lock. On a direct connection, it reports whether the transaction should hold the lock "a" or "b".
// The reference functions store each lock's holder in a sequence, because neither a sequence nor a raftable lock is
// affected by ROLLBACK TO.
const rigSchema = `CREATE TABLE t (v text);
CREATE TABLE deferred (n int UNIQUE INITIALLY DEFERRED);
CREATE PROCEDURE commits() LANGUAGE plpgsql AS 'BEGIN COMMIT; END';
CREATE FUNCTION holds(name text) RETURNS bool LANGUAGE sql AS $$
	SELECT count(*) > 0 FROM pg_locks WHERE locktype = 'advisory' AND granted AND pid = pg_backend_pid()
		AND lpad(to_hex(classid::int8 << 32 | objid::int8), 16, '0') = left(encode(sha256(name::bytea), 'hex'), 16) $$;
CREATE SCHEMA reference CREATE TABLE writes (n serial, key text, value text) CREATE SEQUENCE a CREATE SEQUENCE b;
CREATE FUNCTION reference.raftable_on_commit(text, text) RETURNS void LANGUAGE plpgsql AS
	'BEGIN INSERT INTO writes (key, value) VALUES ($1, $2); END';
CREATE FUNCTION reference.raftable_lock(text) RETURNS int8 LANGUAGE sql AS
	'SELECT setval($1, txid_current()); SELECT 1::int8';
CREATE FUNCTION reference.holds(text) RETURNS bool LANGUAGE sql AS
	'SELECT pg_sequence_last_value($1) IS NOT DISTINCT FROM txid_current()'`

// txRig is a proxy with a recorder between it and PostgreSQL.
type txRig struct {
	pg       *pgtest.Server
	relay    *recorder
	table    *lockTable
	addr     string
	controls map[string]*wireConn // direct connections by database
}

func newTxRig(t *testing.T) *txRig {
	r := &txRig{
		pg: pgtest.New(t, pgtest.Options{}), table: &lockTable{Table: wiretest.NewTable()},
		controls: map[string]*wireConn{},
	}
	r.relay = startRecorder(t, r.pg.Addr())
	_, r.addr = startProxy(t,
		Config{Upstream: r.relay.addr(), Table: r.table, InspectLimit: rigInspectLimit, SetTimeout: wireTimeout})
	r.install(t, "postgres")
	return r
}

func (r *txRig) install(t *testing.T, database string) {
	r.controls[database] = dialWire(t, r.pg.Addr(), "database", database)
	r.controls[database].expect(rigSchema, "C CREATE FUNCTION\nZ I")
}

// addLegacyDatabase creates the database "legacy" with the encoding WIN1252.
func (r *txRig) addLegacyDatabase(t *testing.T) {
	r.controls["postgres"].expect("CREATE DATABASE legacy ENCODING 'WIN1252' LOCALE 'C' TEMPLATE template0", "C CREATE")
	r.install(t, "legacy")
}

// txRequest is a request group, which gets one ReadyForQuery.
type txRequest struct {
	messages   []byte
	statements []string // the statements in the order of execution; may be nil
}

func asString(statements ...string) txRequest {
	return txRequest{query(strings.Join(statements, "; ")), statements}
}

func asPipeline(statements ...string) txRequest {
	return txRequest{join(unsynced(statements...), rawMessage('S', "")), statements}
}

// unsynced returns the Parse, Bind and Execute messages for each statement, without a Sync.
func unsynced(statements ...string) (b []byte) {
	for _, s := range statements {
		b = append(b, join(pgwire.NewParse("", s), bindTo("", ""), executeOf(""))...)
	}
	return b
}

func bindTo(portal, statement string) []byte {
	return rawMessage('B', portal+"\x00"+statement+strings.Repeat("\x00", 7))
}

func executeOf(portal string) []byte { return rawMessage('E', portal+strings.Repeat("\x00", 5)) }

var bothProtocols = map[string]func(...string) txRequest{"simple": asString, "extended": asPipeline}

// request sends messages, and returns the responses up to ReadyForQuery. It sends one row for each COPY FROM.
func (w *wireConn) request(messages []byte) (said []string) {
	w.t.Helper()
	w.deadline()
	w.send(messages)
	for {
		typ, body, err := w.read()
		if err != nil {
			w.t.Fatalf("%.500q\nreturns %q, and then: %v", messages, said, err)
		}
		said = append(said, transcribe(typ, body))
		switch typ {
		case 'G':
			w.send(encodeLines(w.t, `copydata "c\n"`, "copydone"))
		case 'Z':
			return said
		}
	}
}

// succeed is like request, but an error or a notice fails the test.
func (w *wireConn) succeed(messages []byte) {
	w.t.Helper()
	if said := w.request(messages); countPrefix(said, "E ")+countPrefix(said, "N ") > 0 {
		w.t.Fatalf("%.500q\nreturns %q", messages, said)
	}
}

func countPrefix(lines []string, prefix string) (n int) {
	for _, line := range lines {
		if strings.HasPrefix(line, prefix) {
			n++
		}
	}
	return n
}

// twins are two sessions with the same parameters, with and without the proxy.
type twins struct {
	*txRig
	direct, proxied, control *wireConn
}

func (r *txRig) twins(t *testing.T, database string, params ...string) twins {
	params = append([]string{"database", database}, params...)
	control := *r.controls[database]
	control.t = t
	return twins{
		txRig: r, control: &control, proxied: dialWire(t, r.addr, params...),
		direct: dialWire(t, r.pg.Addr(), append(params, "search_path", "reference,public")...),
	}
}

// compare sends the requests and a ROLLBACK in both sessions. After each request, the responses, the committed rows and
// the keys must be the same.
func (s twins) compare(t *testing.T, requests ...txRequest) {
	t.Helper()
	requests = append(slices.Clip(requests), asString("ROLLBACK"))
	const empty = "DELETE FROM t; DELETE FROM reference.writes"

	var want [][]string
	s.control.succeed(query(empty))
	for _, r := range requests {
		want = append(want, slices.Concat(normalized(s.direct.request(r.messages)), s.rows(),
			s.selected("SELECT DISTINCT ON (key) key, value FROM reference.writes ORDER BY key, n DESC")))
	}

	s.control.succeed(query(empty))
	s.table.Fill(nil, nil)
	var sent string
	for i, r := range requests {
		sent += strings.NewReplacer(tooDeep, "<too deep>", tooLarge, "<too large>", `\x00`, ".").
			Replace(fmt.Sprintf("%q\n", r.messages))

		s.relay.take()
		said := s.proxied.request(r.messages)
		if diff := cmp.Diff(want[i], slices.Concat(normalized(said), s.rows(), s.keys())); diff != "" {
			t.Fatalf("after\n%sresponses, rows or keys differ (-PostgreSQL +proxy):\n%s", sent, diff)
		}
		if n := s.table.Tickets(); n != 0 {
			t.Fatalf("after\n%s%d tickets remain", sent, n)
		}
		if slices.Contains(said, "Z I") && len(s.table.holders()) > 0 {
			t.Fatalf("after\n%sa lock outlasts its transaction", sent)
		}

		isProbe := func(msg string) bool { return strings.Contains(msg, probePrefix) } // ignore syntax probes
		received := strings.Join(slices.DeleteFunc(s.relay.take(), isProbe), "")
		for _, statement := range r.statements[:min(len(r.statements), countPrefix(said, "C "))] {
			if !strings.Contains(statement, "raftable") && !unchangedIn(received, statement) {
				t.Fatalf("after\n%sthe server lacks the bytes %.200q; it has received %.3000q", sent, statement, received)
			}
		}
	}
}

// unchangedIn reports whether the text that the server has received contains the statement, and no altered copy of it.
// There may be two copies, because the proxy also sends the statement in a syntax check. An altered copy is one that
// matches the statement up to its first "*/", but differs afterwards.
func unchangedIn(received, statement string) bool {
	start, _, _ := strings.Cut(statement, "*/")
	n := strings.Count(received, statement)
	return n > 0 && n == strings.Count(received, start)
}

// normalized moves the notices of PostgreSQL's lexer to the front, because their position depends on how a query string
// is split. It moves the reports of settings to the end, because the protocol allows them at any time.
// PostgreSQL 13 may also repeat a report at the end of a transaction.
func normalized(said []string) []string {
	rank := func(line string) int {
		switch {
		case strings.HasPrefix(line, `N S="NOTICE" C="42622"`), strings.HasPrefix(line, `N S="WARNING" C="22P06"`):
			return -1
		case line[0] == 'S':
			return 1
		}
		return 0
	}
	said = slices.SortedStableFunc(slices.Values(said), func(a, b string) int { return rank(a) - rank(b) })
	return slices.CompactFunc(said, func(a, b string) bool { return a == b && rank(a) == 1 })
}

func (s twins) selected(text string) []string {
	return slices.DeleteFunc(s.control.request(query(text)), func(line string) bool {
		return line[0] != 'D' && line[0] != 'E'
	})
}

func (s twins) rows() []string { return s.selected(`SELECT 'row', v FROM t ORDER BY v COLLATE "C"`) }

func (s twins) keys() (lines []string) {
	rows := s.table.Rows()
	for _, key := range slices.Sorted(maps.Keys(rows)) {
		lines = append(lines, fmt.Sprintf("D %q %q", key, rows[key]))
	}
	return lines
}

// startPgBouncer starts PgBouncer in transaction mode, with additional lines for its configuration.
func startPgBouncer(t *testing.T, pg *pgtest.Server, settings ...string) (addr string) {
	t.Helper()
	return pgbouncer.New(t, pgbouncer.Options{Upstream: pg.Addr(), Settings: append(settings, "pool_mode = transaction")})
}
