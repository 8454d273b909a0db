package proxy

import (
	"slices"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/testing/computed"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/wiretest"
)

// computedSession is a session for statements with computed keys.
type computedSession struct {
	*pgconn.PgConn
	t       *testing.T
	srv     *Server // the proxy; nil unless the test reads Server.Counts
	direct  string  // URL of the server, if startSession has started it
	notices []*pgconn.Notice
}

// connectTo opens a session with the proxy or PostgreSQL server at the given URL.
func connectTo(t *testing.T, url string) *computedSession {
	t.Helper()
	cfg, err := pgconn.ParseConfig(url)
	if err != nil {
		t.Fatal(err)
	}

	s := &computedSession{t: t}
	cfg.OnNotice = func(_ *pgconn.PgConn, n *pgconn.Notice) { s.notices = append(s.notices, n) }
	s.PgConn, err = pgconn.ConnectConfig(t.Context(), cfg)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = s.Conn().Close() })
	return s
}

// startSession starts PostgreSQL and a proxy, and returns a session that has run setup.
func startSession(t *testing.T, cfg Config, setup string) *computedSession {
	t.Helper()
	pg := pgtest.New(t, pgtest.Options{})
	cfg.Upstream = pg.Addr()
	srv, addr := startProxy(t, cfg)

	s := connectTo(t, pgtest.URL(addr, pg.Password()))
	s.srv, s.direct = srv, pg.URL()
	s.run(setup)
	return s
}

// newComputedSession returns a session with the SQL tables and the keys that the computed package defines.
func newComputedSession(t *testing.T) *computedSession {
	t.Helper()
	table := wiretest.NewTable()
	table.Fill(computed.Keys(1000), nil)
	return startSession(t, Config{Table: table}, computed.Setup+"; "+computed.Session)
}

// run runs a simple query, and returns the first value of its last statement.
func (s *computedSession) run(sql string) string {
	s.t.Helper()
	results, err := s.Exec(s.t.Context(), sql).ReadAll()
	if err != nil {
		s.t.Fatalf("%s fails: %v", sql, err)
	}
	if rows := results[len(results)-1].Rows; len(rows) > 0 && len(rows[0]) > 0 {
		return string(rows[0][0])
	}
	return ""
}

// otherShapes are variants of the typical statements in computed.Statements.
var otherShapes = []computed.Statement{
	{SQL: "SELECT raftable(('price/' || item)::varchar)::int FROM orders"},
	{SQL: "SELECT raftable('user/' || 5000000000 || '/theme')::int, raftable('user/' || '5'::int4 || '/theme') IS NULL"},
	{SQL: "SELECT raftable('цена/' || item || qty)::int FROM orders"},
	{SQL: "SELECT raftable(initcap(k)) FROM orders ORDER BY substr(item, 1, 3)"},
	{
		SQL: "SELECT key FROM raftable() WHERE 'maintenance' = key " +
			"OR key LIKE 'tenant/' || current_setting('app.tenant') || '/%'",
	},
}

// TestKeysThatAreSent checks that, for typical statements with computed keys, the proxy sends PostgreSQL only a few
// keys instead of the whole table. That must also hold in databases with additional operators, and under every
// isolation level. The tests in internal/suites/oracle check the statements' results.
func TestKeysThatAreSent(t *testing.T) {
	need.CIWithRace(t)
	t.Parallel()
	s := newComputedSession(t)
	statements := slices.Concat(computed.Statements, otherShapes)

	//nolint:lll // raw string
	for _, before := range []string{
		"SELECT", "CREATE EXTENSION hstore; CREATE EXTENSION ltree", "BEGIN ISOLATION LEVEL REPEATABLE READ",
		"COMMIT; BEGIN ISOLATION LEVEL SERIALIZABLE",
		// Create a type with implicit casts to and from text, as PostGIS does, and a type with its own || operator.
		`CREATE TYPE shape AS ENUM (); CREATE CAST (shape AS text) WITH INOUT AS IMPLICIT; CREATE CAST (text AS shape) WITH INOUT AS IMPLICIT;
		CREATE TYPE pair AS (a int); CREATE FUNCTION first(pair, pair) RETURNS pair LANGUAGE sql AS 'SELECT $1';
		CREATE OPERATOR || (LEFTARG = pair, RIGHTARG = pair, FUNCTION = first)`,
	} {
		s.run(before)
		if strings.Contains(before, "pair") {
			statements = computed.Statements // skip otherShapes, whose keys might use the new || operator
		}

		for _, one := range statements {
			sent := s.srv.Counts().TableBytes
			if one.Param == "" {
				s.run(one.SQL)
			}
			r := s.ExecParams(t.Context(), one.SQL, one.Params(), nil, nil, nil).Read()
			sent = s.srv.Counts().TableBytes - sent
			if r.Err != nil || r.CommandTag.RowsAffected() == 0 || (sent > 4000) != one.Grows {
				t.Errorf("after %.30s: %s: sent %d bytes, and got %v, %v; want rows, and more than 4000 bytes: %v",
					before, one.SQL, sent, r.CommandTag, r.Err, one.Grows)
			}
		}
	}
}

// TestObjectsAfterSnapshot checks that, under REPEATABLE READ, a key is computed with operators and functions that were
// created after the transaction's snapshot.
func TestObjectsAfterSnapshot(t *testing.T) {
	t.Parallel()
	s := newComputedSession(t)
	for _, c := range []struct{ create, query string }{
		{"CREATE FUNCTION other(text, int) RETURNS text LANGUAGE sql AS $$SELECT 'maintenance'$$; " +
			"CREATE OPERATOR || (LEFTARG = text, RIGHTARG = int, FUNCTION = other)",
			"SELECT raftable('price/' || id) || '' FROM orders WHERE id = 1"},
		{"CREATE FUNCTION concat(text, text) RETURNS text LANGUAGE sql AS $$SELECT 'maintenance'$$",
			"SELECT raftable(concat('price/', item)) || '' FROM orders WHERE id = 1"},
		{"CREATE FUNCTION same(varchar, varchar) RETURNS bool LANGUAGE sql AS $$SELECT $1::text = 'maintenance'::text$$; " +
			"CREATE OPERATOR = (LEFTARG = varchar, RIGHTARG = varchar, FUNCTION = same)",
			"SELECT value FROM raftable() WHERE key = 'price/1'"},
	} {
		s.run("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT")
		if err := pgtest.Execute(t.Context(), s.direct, c.create); err != nil {
			t.Fatal(err)
		}
		s.run("LOCK users") // makes the backend refresh its catalog caches
		if got := s.run(c.query); got != "off" {
			t.Errorf("%s: got %q, want off", c.query, got)
		}
		s.run("COMMIT")
	}
}

// TestHiddenCatalog checks that a computed key works for a user who may not read pg_proc: the proxy sends the whole
// table instead of failing.
func TestHiddenCatalog(t *testing.T) {
	t.Parallel()
	s := newComputedSession(t)
	s.run("REVOKE SELECT ON pg_proc FROM PUBLIC; CREATE ROLE app")
	for _, role := range []string{"postgres", "app", "postgres"} {
		sent := s.srv.Counts().TableBytes
		got := s.run("SET ROLE " + role + "; SELECT raftable('price/' || 7)::int")
		sent = s.srv.Counts().TableBytes - sent
		if got != "7" || (sent > 4000) != (role == "app") {
			t.Errorf("%s gets %q, and %d bytes were sent; want 7, and the whole table only for app", role, got, sent)
		}
	}
}

// TestNoteOnKeys checks that a client that enables debug messages learns how many keys the proxy sends to PostgreSQL,
// and why.
func TestNoteOnKeys(t *testing.T) {
	t.Parallel()
	s := newComputedSession(t)
	s.run("SELECT count(value) FROM raftable()")
	if len(s.notices) > 0 {
		t.Errorf("by default, the client gets %+v, want no notice", s.notices[0])
	}

	s.run("SET client_min_messages = debug1")
	for _, c := range []struct{ sql, keys, why string }{
		{"SELECT count(value) FROM raftable()", "1090", "cannot filter raftable()"},
		{"SELECT raftable(k) IS NULL FROM orders", "1090", "the beginning of the key"},
		{"SELECT raftable('user/' || id) IS NULL FROM orders", "1000", "match the known prefix"},
		{"CREATE FUNCTION lower(int) RETURNS text LANGUAGE sql AS 'SELECT 1'; SELECT raftable(lower('A')) IS NULL", "1090",
			"user-defined function"},
	} {
		s.notices = nil
		s.run(c.sql)
		if !slices.ContainsFunc(s.notices, func(n *pgconn.Notice) bool {
			return n.Severity == "DEBUG" && strings.Contains(n.Message, "sends "+c.keys+" keys") &&
				strings.Contains(n.Detail, c.why)
		}) {
			t.Errorf("%s: got %+v, want a debug message with %s keys and %q", c.sql, s.notices, c.keys, c.why)
		}
	}
}

// TestLargeRowsWithLateGets runs a statement whose rows contain keys that PostgreSQL has computed, and that the proxy
// replaces with their values. The rows must arrive complete, although they are larger than the memory budget.
func TestLargeRowsWithLateGets(t *testing.T) {
	need.CIWithRace(t)
	t.Parallel()
	pg, table := sharedPostgres(t), wiretest.NewTable()
	big := strings.Repeat("v", 1<<20)
	table.Put("1", big)
	srv, addr := startProxy(t, Config{Upstream: pg.Addr(), Table: table, Memory: 1 << 20})

	conn, err := pgconn.Connect(t.Context(), pgtest.URL(addr, pg.Password()))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close(t.Context())

	r := conn.ExecParams(t.Context(), "SELECT repeat('x', 3000000), raftable(g::text), raftable(g || '') "+
		"FROM generate_series(1, 2) g", nil, nil, nil, nil).Read()
	if r.Err != nil || len(r.Rows) != 2 || len(r.Rows[1][0]) != 3000000 || string(r.Rows[0][1]) != big ||
		string(r.Rows[0][2]) != big || r.Rows[1][2] != nil {
		t.Errorf("got %d rows, %v; want 2 complete rows, with the value in the first", len(r.Rows), r.Err)
	}
	eventually(t, "all memory is released", func() bool { return srv.memory.used.Load() == 0 })
}

// TestSuspendedLateGets suspends three portals whose rows contain keys that the proxy replaces with values as the
// client fetches them. Each portal therefore keeps the version of the table from its start, which counts against the
// memory budget. The three versions exceed the budget, so the oldest portal must fail with 53200. The second portal
// must still return the value from its own version.
func TestSuspendedLateGets(t *testing.T) {
	t.Parallel()
	pg, table := sharedPostgres(t), &movingTable{Table: wiretest.NewTable()}
	srv, addr := startProxy(t, Config{Upstream: pg.Addr(), Table: table, Memory: 15 << 20})

	var all []*wireConn
	for i := range 3 {
		table.move(10)
		table.Put("k", itoa(i))
		w := dialWire(t, addr)
		w.expect("BEGIN", "C BEGIN")
		w.send(encodeLines(t, `parse "" "SELECT raftable(k) FROM (VALUES ('k'), ('k'), ('k')) v (k)"`, `bind "" ""`,
			`execute "" 1`, "sync"))
		w.begin()
		all = append(all, w)
	}

	all[0].send(encodeLines(t, `execute "" 1`, "sync"))
	readRefusal(t, all[0].c, "C53200\x00", "long-running statement")

	all[1].send(encodeLines(t, `execute "" 1`, "sync"))
	if said := all[1].begin(); said[0] != `D "1"` {
		t.Errorf("the second portal returns %q, want 1", said)
	}
	all[1].expect("COMMIT", "C COMMIT")
	eventually(t, "all memory is released", func() bool { return srv.memory.used.Load() == 0 })
}

// TestKeysAfterAnotherStatement checks that the proxy sends PostgreSQL only the one key that a computed key refers to,
// even if another statement comes first in the same query string or pipeline.
func TestKeysAfterAnotherStatement(t *testing.T) {
	t.Parallel()
	s := newComputedSession(t)

	const limit = "SELECT raftable('tenant/' || current_setting('app.tenant') || '/limit')::int"
	sent := s.srv.Counts().TableBytes
	if got := s.run("SET LOCAL app.tenant = '3'; " + limit); got != "3" || s.srv.Counts().TableBytes-sent > 30 {
		t.Errorf("after SET LOCAL: got %q, and sent %d bytes; want 3, and at most 30", got, s.srv.Counts().TableBytes-sent)
	}

	for _, one := range []computed.Statement{
		{SQL: limit}, {SQL: "SELECT raftable('owner/' || current_user)::int"},
		{SQL: "SELECT raftable(lower($1))::int", Param: "PRICE/1"},
		{SQL: "SELECT raftable('price/' || $1)::int", Param: "é"},
		{SQL: "SELECT count(*) FROM raftable() WHERE key = $1", Param: "é"},
	} {
		var batch pgconn.Batch
		batch.ExecParams("SELECT 1", nil, nil, nil, nil)
		batch.ExecParams(one.SQL, one.Params(), nil, nil, nil)
		sent = s.srv.Counts().TableBytes
		if _, err := s.ExecBatch(t.Context(), &batch).ReadAll(); err != nil || s.srv.Counts().TableBytes-sent > 30 {
			t.Errorf("%s: sent %d bytes, %v; want at most 30", one.SQL, s.srv.Counts().TableBytes-sent, err)
		}
	}
}

// TestCatalogBecomesHidden checks that computed keys keep working in a session that has read pg_proc and then loses the
// privilege to read it.
func TestCatalogBecomesHidden(t *testing.T) {
	t.Parallel()
	s := newComputedSession(t)
	const get = "SELECT raftable(lower('PRICE/7'))::int"
	s.run("CREATE ROLE app; SET ROLE app; " + get)
	if err := pgtest.Execute(t.Context(), s.direct, "REVOKE SELECT ON pg_proc FROM PUBLIC"); err != nil {
		t.Fatal(err)
	}
	if got := s.run(get); got != "7" {
		t.Errorf("without access to the catalog, the value is %q, want 7", got)
	}
}

// TestPreparedCopyTakesNoSnapshot checks that a client can still set the isolation level after it has prepared a COPY
// with a computed key.
func TestPreparedCopyTakesNoSnapshot(t *testing.T) {
	t.Parallel()
	pg, table := sharedPostgres(t), wiretest.NewTable()
	table.Put("p/a", "value")
	_, addr := startProxy(t, Config{Upstream: pg.Addr(), Table: table})
	w := dialWire(t, addr)
	w.expect("BEGIN", "C BEGIN")

	w.send(encodeLines(t, `parse "copy" "COPY (SELECT raftable('p/' || lower('A'))) TO STDOUT"`, "sync"))
	w.begin()
	w.expect("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE", "C SET")

	w.send(encodeLines(t, `bind "" "copy"`, `execute "" 0`, "sync"))
	if said := w.begin(); !strings.Contains(strings.Join(said, "\n"), `"value\n"`) {
		t.Errorf("the COPY returns %q, want the value", said)
	}
}
