package proxy

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/pgbouncer"
	"github.com/raftproxy/raftproxy/sqlrewrite"
)

// sendMode is a way in which drivers send a statement.
type sendMode string

const (
	sendSimple  sendMode = "simple" // the parameters are constants in a query string
	sendUnnamed sendMode = "unnamed"
	sendNamed   sendMode = "named"
)

var sendModes = []sendMode{sendSimple, sendUnnamed, sendNamed}

// pooledClient is a client of a proxy whose sessions share one server connection through PgBouncer.
type pooledClient struct {
	*computedSession
	prepared map[string]string // the names of its statements, by text
}

// newPooledClients returns two clients of a proxy with the table from newSpellingTable, and a session that is connected
// directly to PostgreSQL.
func newPooledClients(t *testing.T) (clients [2]*pooledClient, direct *computedSession) {
	t.Helper()
	need.CI(t)
	t.Parallel()
	pg := pgtest.New(t, pgtest.Options{Config: []string{"shared_preload_libraries = pg_stat_statements"}})
	pooler := pgbouncer.New(t, pgbouncer.Options{
		Program: pgbouncer.Recent(), Upstream: pg.Addr(),
		Settings: []string{"pool_mode = transaction", "default_pool_size = 1", "max_prepared_statements = 5000"},
	})
	srv, addr := startProxy(t, Config{Upstream: pooler, Table: newSpellingTable(1000)})

	connect := func(addr string) *computedSession {
		s := connectTo(t, pgtest.URL(addr, pg.Password()))
		s.srv = srv
		return s
	}
	for i := range clients {
		clients[i] = &pooledClient{computedSession: connect(addr), prepared: map[string]string{}}
	}
	clients[0].run(spellingSetup)
	return clients, connect(pg.Addr())
}

// try runs a statement, and returns its first value, which is "" without rows. See spelledParams for params.
func (c *pooledClient) try(ctx context.Context, mode sendMode, sql, params string) (string, error) {
	values, types := spelledParams(params)
	var r *pgconn.Result
	switch mode {
	case sendSimple:
		results, err := c.Exec(ctx, withConstants(sql, values)).ReadAll()
		if err != nil {
			return "", err
		}
		r = results[0]
	case sendUnnamed:
		r = c.ExecParams(ctx, sql, values, types, nil, nil).Read()
	case sendNamed:
		key := fmt.Sprint(sql, types)
		if c.prepared[key] == "" {
			c.prepared[key] = "s" + itoa(len(c.prepared))
			if _, err := c.Prepare(ctx, c.prepared[key], sql, types); err != nil {
				return "", err
			}
		}
		r = c.ExecPrepared(ctx, c.prepared[key], values, nil, nil).Read()
	}

	if r.Err != nil || len(r.Rows) == 0 {
		return "", r.Err
	}
	return string(r.Rows[0][0]), nil
}

// get is like try, for a statement that must succeed.
func (c *pooledClient) get(mode sendMode, sql, params string) string {
	c.t.Helper()
	value, err := c.try(c.t.Context(), mode, sql, params)
	if err != nil {
		c.t.Fatalf("%s with %q fails as a %s statement: %v", sql, params, mode, err)
	}
	return value
}

func withConstants(sql string, values [][]byte) string {
	for i, value := range literalsOf(values) {
		sql = strings.ReplaceAll(sql, "$"+itoa(i+1), sqlrewrite.Quote(value))
	}
	return sql
}

// TestTenantsBehindPooler runs gets for two tenants that share a server connection. The key contains the tenant's name,
// which a function reads from a setting. That function is wrongly declared immutable, so a cached plan would contain
// its result. Each tenant must still get the value of its own key.
func TestTenantsBehindPooler(t *testing.T) {
	clients, direct := newPooledClients(t)
	direct.run(`CREATE FUNCTION fixed_tenant() RETURNS text LANGUAGE sql IMMUTABLE
		AS $$SELECT current_setting('app.tenant')$$;
		CREATE ROLE restricted; GRANT SELECT ON users TO restricted;
		REVOKE EXECUTE ON FUNCTION set_config FROM PUBLIC`)

	// Behind a pooler, clients that prepare the same text share its plan, even without raftproxy, and that plan
	// contains the first tenant's result of fixed_tenant(). To avoid that, each tenant appends its own SQL comment to
	// these statements.
	statements := map[string]string{
		"SELECT raftable('rate/' || fixed_tenant())::int":                                 "",
		"SELECT raftable($1 || fixed_tenant())::int":                                      "rate/",
		"SELECT raftable('rate/' || fixed_tenant())::int FROM users":                      "",
		"SELECT raftable($1 || fixed_tenant())::int FROM users":                           "rate/",
		"SELECT value FROM raftable() WHERE key = 'rate/' || fixed_tenant()":              "",
		"SELECT raftable('rate/' || lower(fixed_tenant()))::int FROM users WHERE id = $1": "1",
	}
	// In this statement, the parameter has the rarely used data type "name". PostgreSQL can reduce the key to a
	// constant only if it plans the statement anew for each execution. The proxy must still send just one key each
	// time.
	const unusual = "SELECT raftable('rate/' || btrim($1))::int FROM users"
	for range 8 {
		if value, sent := clients[0].sent(unusual, "ann::name"); value != "7" || sent > 100 {
			t.Fatalf("%s returns %q and sends %d bytes, want 7 and one key", unusual, value, sent)
		}
	}

	tenants := [2]struct{ name, value string }{{"ann", "7"}, {"bob", "3"}}

	for _, setting := range []string{"plan_cache_mode = auto", "plan_cache_mode = force_generic_plan", "ROLE restricted"} {
		for _, mode := range sendModes {
			for sql, params := range statements {
				for round := range 14 { // PostgreSQL considers a generic plan after five executions
					c, tenant := clients[round%2], tenants[round%2]
					c.run("BEGIN; SET LOCAL app.tenant = " + tenant.name + "; SET LOCAL " + setting)
					before := c.srv.Counts().TableBytes
					value := c.get(mode, sql+" -- "+tenant.name, params)
					sent := c.srv.Counts().TableBytes - before
					c.run("COMMIT")

					if value != tenant.value || sent > 100 {
						t.Fatalf("with %s, the %s statement %s returns %q to %s and sends %d bytes, want %s and one key",
							setting, mode, sql, value, tenant.name, sent, tenant.value)
					}
				}
			}
		}
	}
}

// TestPlanModeIsRestored tests the extra query with which the proxy evaluates a key before its statement. The proxy
// changes plan_cache_mode for that query, and the client must not notice. The key expression must see the session's own
// mode, and the mode must be restored after a success, an error or a cancel request.
func TestPlanModeIsRestored(t *testing.T) {
	clients, direct := newPooledClients(t)
	c := clients[0]
	direct.run(`CREATE FUNCTION slow_key(text) RETURNS text LANGUAGE plpgsql IMMUTABLE
		AS $$BEGIN PERFORM pg_sleep(600); RETURN $1; END$$`)

	const ownMode = "SELECT raftable(replace(current_setting('plan_cache_mode'), $1, 'rate/ann'))::int"
	if value, sent := c.sent(ownMode, "auto"); value != "7" || sent > 100 {
		t.Errorf("a key with plan_cache_mode yields %q and sends %d bytes, want 7 and one key", value, sent)
	}

	expectRestoredPlanMode(t, clients, "force_generic_plan", map[string]func() bool{
		"a success": func() bool {
			return c.get(sendUnnamed, "SELECT raftable(rate_key($1))::int FROM users", "ann") == "8"
		},
		"an error": func() bool {
			_, err := c.try(t.Context(), sendUnnamed, "SELECT raftable('rate/' || 1 / $1)::int FROM users", "0::int4")
			return failedWith(err, "22012")
		},
		"a cancel request": func() bool {
			return c.cancelSleep(direct, func() error {
				_, err := c.try(t.Context(), sendUnnamed, "SELECT raftable(slow_key($1))::int FROM users", "a")
				return err
			})
		},
	})
}

// cancelSleep cancels a statement when it has reached pg_sleep, and reports whether it fails with 57014.
func (c *pooledClient) cancelSleep(direct *computedSession, run func() error) bool {
	done := make(chan error, 1)
	go func() { done <- run() }()
	eventually(c.t, "the statement sleeps", func() bool {
		return direct.run("SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'") == "1"
	})
	return c.CancelRequest(c.t.Context()) == nil && failedWith(<-done, "57014")
}

// expectRestoredPlanMode checks that plan_cache_mode has its previous value after each of the given statements. Each
// runs twice on the first client: outside a transaction, and in a transaction that has set the mode to the value of the
// local parameter. The map's keys describe how a statement must end, such as "an error". Its functions run the
// statement, and report whether it ended that way.
func expectRestoredPlanMode(t *testing.T, clients [2]*pooledClient, local string, statements map[string]func() bool) {
	c, next := clients[0], clients[1]
	expectMode := func(c *pooledClient, when, want string) {
		t.Helper()
		if mode := c.run("SHOW plan_cache_mode"); mode != want {
			t.Errorf("%s, plan_cache_mode is %s, want %s", when, mode, want)
		}
	}

	for name, run := range statements {
		if !run() {
			t.Fatalf("the statement does not end with %s", name)
		}
		expectMode(next, "for the next client after "+name, "auto")

		c.run("BEGIN; SET LOCAL plan_cache_mode = " + local + "; SAVEPOINT s")
		if !run() {
			t.Fatalf("in a transaction, the statement does not end with %s", name)
		}
		if c.TxStatus() == 'E' {
			c.run("ROLLBACK TO s")
		}
		expectMode(c, "in the transaction after "+name, local)
		c.run("COMMIT")
		expectMode(next, "for the next client after a transaction with "+name, "auto")
	}
}

func failedWith(err error, state string) bool {
	e, ok := errors.AsType[*pgconn.PgError](err)
	return ok && e.Code == state
}

// TestNoLitterBehindPooler checks that the proxy's internal queries do not pile up in pg_prepared_statements or
// pg_stat_statements when clients use ever new keys and values. Each round runs the statements of
// testdata/spellings.txt, a bulk statement, and a transaction with locks, all with new values. Only the first round of
// each client may add entries.
func TestNoLitterBehindPooler(t *testing.T) {
	clients, direct := newPooledClients(t)
	direct.run("CREATE EXTENSION pg_stat_statements")
	clients[0].setLargeValue()
	const marker = "zz" // occurs in each new value

	play := func(round int) {
		c := clients[round%2]
		word := marker + strings.Repeat("x", round)
		changing := strings.NewReplacer("ann", word, "ANN", word, "bob", word+"b", "team", word, "42", itoa(50+round),
			"10.1.2.3", "10.1.2."+itoa(round))

		for _, mode := range sendModes {
			for _, s := range readSpellings() {
				if mode == sendSimple {
					s.sql = strings.ReplaceAll(s.sql, "'ann'", "'"+word+"'")
				}
				c.get(mode, s.sql, changing.Replace(s.params))
			}
			c.get(mode, "VALUES "+bulkRows("$1"), word)
			playTransaction(c, mode, word, round)
		}
	}
	entries := func() []string {
		prepared := clients[0].column("SELECT 'prepared: ' || statement FROM pg_prepared_statements")
		return append(prepared, direct.column("SELECT 'counted: ' || query FROM pg_stat_statements")...)
	}

	// Warm up with both clients, because the proxy sends some queries once for each client.
	play(0)
	play(1)
	// The proxy sends this query whenever a call is slow, which can happen in any round.
	clients[0].get(sendNamed, "SELECT pg_catalog.current_setting('statement_timeout')", "")
	entries()
	before := entries()
	for round := 2; round < 8; round++ {
		play(round)
	}

	for _, entry := range entries() {
		if i := slices.Index(before, entry); i >= 0 {
			before = slices.Delete(before, i, i+1)
		} else {
			t.Errorf("a later round has added this entry: %s", entry)
		}
		if strings.Contains(entry, marker) {
			t.Errorf("this entry shows a value: %s", entry)
		}
	}
}

// playTransaction uses locks, writes at commit and savepoints. Their names and numbers depend on the round.
func playTransaction(c *pooledClient, mode sendMode, word string, round int) {
	c.run("BEGIN")
	c.get(mode, "SELECT raftable_lock($1)", word)
	c.get(mode, "SELECT raftable_lock(name) FROM (VALUES ($1), ($2)) AS v (name)", word+"/a "+word+"/b")
	for i := range 1 + round {
		c.get(mode, "SELECT raftable_on_commit($1, 'v')", word+itoa(i))
		c.get(mode, "SAVEPOINT s", "")
		c.get(mode, "SELECT raftable_try_lock($1)", word+itoa(i))
	}
	c.run("ROLLBACK TO s")
	c.run("SELECT 1")
	c.run("COMMIT")
}

// column runs a simple query, and returns the first value of each row.
func (s *computedSession) column(sql string) (values []string) {
	s.t.Helper()
	results, err := s.Exec(s.t.Context(), sql).ReadAll()
	if err != nil {
		s.t.Fatalf("%s fails: %v", sql, err)
	}
	for _, row := range results[0].Rows {
		values = append(values, string(row[0]))
	}
	return values
}
