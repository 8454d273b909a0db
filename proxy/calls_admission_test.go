package proxy

import (
	"context"
	"errors"
	"maps"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/raftproxy/raftproxy/internal/change"
	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/sqlstate"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/pgbouncer"
	"github.com/raftproxy/raftproxy/internal/testing/wiretest"
)

// tableUses returns all ways to use the table: each function of the catalogue in each kind of statement, and some
// statements that the proxy handles specially. All run in a transaction block, because locks need one.
func tableUses(t *testing.T) (all [][]string) {
	calls, err := os.ReadFile("../sqlrewrite/testdata/calls.txt")
	if err != nil {
		t.Fatal(err)
	}
	for call := range strings.Lines(string(calls)) {
		plain := "SELECT " + strings.TrimSpace(call)
		all = append(all, []string{plain}, []string{plain + " FROM t LIMIT 1"},
			[]string{"SELECT * FROM " + strings.TrimSpace(call)},
			[]string{"COPY (" + plain + ") TO STDOUT"},
			[]string{"PREPARE p AS " + plain, "EXECUTE p"},
			[]string{"DECLARE c CURSOR FOR " + plain, "FETCH c"})
	}

	for _, sql := range []string{
		`LISTEN raftable`, `LISTEN "raftable:7"`, "SELECT raftable('' || '7')", "SELECT raftable(k) FROM t",
		"SELECT raftable('' || k)::int FROM t", "SELECT raftable(md5('7'))::int", "EXPLAIN SELECT raftable('7') FROM t",
		"SELECT raftable('7'), raftable('8')", "SELECT raftable(NULL)", "SELECT count(*) FROM raftable() WHERE key = '7'",
		`DO $$BEGIN LISTEN "raftable:7"; END$$`,
	} {
		all = append(all, []string{sql})
	}
	return all
}

// sendStyles are the ways to send a list of statements. Each function returns the first error.
var sendStyles = map[string]func(ctx context.Context, c *pgconn.PgConn, all []string) error{
	"simple": func(ctx context.Context, c *pgconn.PgConn, all []string) (err error) {
		for i := 0; i < len(all) && err == nil; i++ {
			err = c.Exec(ctx, all[i]).Close()
		}
		return err
	},
	"one query string": func(ctx context.Context, c *pgconn.PgConn, all []string) error {
		return c.Exec(ctx, strings.Join(all, "; ")).Close()
	},
	"prepared": func(ctx context.Context, c *pgconn.PgConn, all []string) (err error) {
		for i := 0; i < len(all) && err == nil; i++ {
			name := "s" + itoa(int(statementNumbers.Add(1)))
			_, err = c.Prepare(ctx, name, all[i], nil)
			if err == nil {
				_, err = c.ExecPrepared(ctx, name, nil, nil, nil).Close()
			}
		}
		return err
	},
	"pipeline": func(ctx context.Context, c *pgconn.PgConn, all []string) error {
		var b pgconn.Batch
		for _, sql := range all {
			b.ExecParams(sql, nil, nil, nil, nil)
		}
		return c.ExecBatch(ctx, &b).Close()
	},
}

var statementNumbers atomic.Int64

func loginAs(t *testing.T, user, addr string) *pgconn.PgConn {
	t.Helper()
	c, err := pgconn.Connect(t.Context(), "postgres://"+user+"@"+addr+"/postgres?sslmode=disable")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = c.Conn().Close() })
	return c
}

// sqlstateOf returns the SQLSTATE of an error, or "" for nil.
func sqlstateOf(t *testing.T, err error) string {
	t.Helper()
	if e, ok := errors.AsType[*pgconn.PgError](err); ok {
		return e.Code
	}
	if err != nil {
		t.Fatal(err)
	}
	return ""
}

// TestTableRole checks that Config.TableRole admits alice, who is a member of the role, and refuses bob, who is not.
// Each way to use the table runs as the session's first call. Alice must get the same outcome as from a proxy without
// the setting.
func TestTableRole(t *testing.T) {
	t.Parallel()
	pooler := func(t *testing.T, upstream string) string {
		return pgbouncer.New(t, pgbouncer.Options{
			Program: pgbouncer.Recent(), Upstream: upstream, OwnUsers: true,
			Settings: []string{
				"pool_mode = transaction", "max_prepared_statements = 200", "default_pool_size = 1", "auth_type = trust",
				"auth_query = SELECT $1::text, ''",
			},
		})
	}
	direct := func(_ *testing.T, addr string) string { return addr }
	standby := func(t *testing.T, pg *pgtest.Server) string {
		s, err := pg.Standby(t.Context(), "", "")
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = s.Close() })
		return s.Addr()
	}

	for _, route := range []struct {
		name              string
		noShortcut, reads bool
		before, behind    func(*testing.T, string) string
	}{
		{name: "direct", before: direct, behind: direct},
		{name: "without the fast path", noShortcut: true, before: direct, behind: direct},
		{name: "standby", reads: true, before: direct, behind: direct},
		{name: "PgBouncer before", before: pooler, behind: direct},
		{name: "PgBouncer behind", before: direct, behind: pooler},
	} {
		t.Run(route.name, func(t *testing.T) {
			if route.name != "direct" {
				need.CI(t)
			}
			t.Parallel()
			g := startGuarded(t, Config{}, nil)
			upstream := g.pg.Addr()
			if route.reads {
				upstream = standby(t, g.pg)
			}
			upstream = route.behind(t, upstream)

			serve := func(role string) (*wiretest.Table, *Server, string) {
				table := wiretest.NewTable()
				srv, addr := startProxy(t, Config{Upstream: upstream, Table: table, NoShortcut: route.noShortcut, TableRole: role})
				return table, srv, route.before(t, addr)
			}
			_, _, open := serve("")
			table, srv, closed := serve("flags")
			judge, bob := loginAs(t, "alice", open), loginAs(t, "bob", closed)

			for style, send := range sendStyles {
				run := func(c *pgconn.PgConn, statements []string) string {
					// Use a transaction block, so that a pooler runs a PREPARE and the statements around it on the same
					// server connection.
					state := sqlstateOf(t, send(t.Context(), c, slices.Concat([]string{"BEGIN"}, statements)))
					if err := c.Exec(t.Context(), "ROLLBACK; UNLISTEN *; DEALLOCATE ALL").Close(); err != nil {
						t.Fatalf("%s: after %q, the next query fails: %v", style, statements, err)
					}
					return state
				}

				for _, statements := range tableUses(t) {
					want := run(judge, statements)
					alice := loginAs(t, "alice", closed)
					if state := run(alice, statements); state != want {
						t.Errorf("%s: %q returns %q to a member, want %q", style, statements, state, want)
					}
					_ = alice.Close(t.Context())

					rows, denied := table.Rows(), srv.Counts().Denied
					state := run(bob, statements)
					if unsupported := want == sqlstate.FeatureNotSupported && state == want; unsupported {
						continue
					}
					if state != sqlstate.InsufficientPrivilege || srv.Counts().Denied != denied+1 {
						t.Errorf("%s: %q returns %q to an outsider, want one refusal with 42501", style, statements, state)
					}
					if !maps.Equal(rows, table.Rows()) {
						t.Errorf("%s: an outsider has changed the table with %q", style, statements)
					}
				}

				others := []string{
					"SELECT 'raftable(1)' FROM t", "PREPARE p AS SELECT 1", "EXECUTE p", "PREPARE q AS SELECT raftable('7')",
					"EXECUTE p", "SET LOCAL raftable.timeout = '1s'", "SHOW raftable.timeout", "UNLISTEN raftable",
				}
				if state := run(bob, others); state != "" {
					t.Errorf("%s: the other SQL of an outsider returns %s, want no error", style, state)
				}
			}
		})
	}
}

// TestTableRoleAfterErrors checks that a session's first call is neither admitted nor refused in a failed transaction,
// but gets the usual error. After the ROLLBACK, a member of the role is admitted and another user is refused.
func TestTableRoleAfterErrors(t *testing.T) {
	t.Parallel()
	g := startGuarded(t, Config{TableRole: "flags"}, nil)
	for style, send := range sendStyles {
		for _, sql := range []string{
			"SELECT raftable('k')", "SELECT raftable('k') FROM t", "SELECT raftable(k, 'v') FROM t", "LISTEN raftable",
			"COPY (SELECT raftable('k')) TO STDOUT",
		} {
			for user, want := range map[string]string{"alice": "", "bob": sqlstate.InsufficientPrivilege} {
				c := loginAs(t, user, g.addr)
				expect := func(want string, statements ...string) {
					t.Helper()
					if state := sqlstateOf(t, send(t.Context(), c, statements)); state != want {
						t.Errorf("%s: %q returns %q to %s, want %q", style, statements, state, user, want)
					}
				}
				expect("22012", "BEGIN", "SELECT 1 / 0", sql)
				expect(sqlstate.InFailedSQLTransaction, sql)
				expect("", "ROLLBACK")
				expect(want, sql)
				_ = c.Close(t.Context())
			}
		}
	}
}

// TestTableRoleProcedure runs CALL job(raftable('k')) as the first call of a session, which makes the proxy check the
// user's membership in Config.TableRole. The procedure commits. Since PostgreSQL 18, that commit fails if an internal
// query precedes the CALL without a Sync in between. The CALL must succeed for a member, and fail with 42501 for
// another user.
func TestTableRoleProcedure(t *testing.T) {
	t.Parallel()
	const call = "CALL job(raftable('k'))"
	g := startGuarded(t, Config{TableRole: "flags"}, nil)
	g.must(t, "CREATE PROCEDURE job(flag text) LANGUAGE plpgsql AS 'BEGIN COMMIT; END'")

	for style, send := range sendStyles {
		if err := send(t.Context(), loginAs(t, "alice", g.addr), []string{call}); err != nil {
			t.Errorf("%s: the call of a member fails: %v", style, err)
		}

		denied := g.srv.Counts().Denied
		state := sqlstateOf(t, send(t.Context(), loginAs(t, "bob", g.addr), []string{call}))
		if n := g.srv.Counts().Denied - denied; state != sqlstate.InsufficientPrivilege || n != 1 {
			t.Errorf("%s: an outsider gets %q and %d refusals, want one refusal with 42501", style, state, n)
		}
	}

	if _, err := loginAs(t, "bob", g.addr).Prepare(t.Context(), "unused", call, nil); err != nil {
		t.Errorf("an outsider cannot prepare the statement: %v", err)
	}
}

// TestTableRoleRules checks which users Config.TableRole admits, when GRANT and REVOKE take effect, and that write
// rules still apply to admitted users.
func TestTableRoleRules(t *testing.T) {
	t.Parallel()
	const denied, get = sqlstate.InsufficientPrivilege, "SELECT raftable('k')"
	g := startGuarded(t, Config{TableRole: "readers"}, change.Writers{"billing/": "billing"})
	connect := func(user string) *pgx.Conn { return g.connect(t, user, pgx.QueryExecModeCacheStatement) }
	expect := func(why, want string, c *pgx.Conn, statements ...string) {
		t.Helper()
		if state := stateOf(t, c, statements...); state != want {
			t.Errorf("%s: %q returns %q, want %q", why, statements, state, want)
		}
	}

	bob := connect("bob")
	expect("the role is missing", denied, bob, get)
	expect("a superuser needs no role", "", connect(pgtest.Superuser), get)
	if !g.srv.LackedRole("readers") {
		t.Error("the proxy has not noted that the role is missing")
	}

	g.must(t, "CREATE ROLE readers; GRANT readers TO bob; CREATE ROLE carol LOGIN NOINHERIT IN ROLE readers")
	expect("GRANT applies to an open session", "", bob, get)
	expect("a write rule applies to a member", denied, bob, "SELECT raftable('billing/k', 'v')")
	expect("SET ROLE does not admit", denied, connect("carol"), "SET ROLE readers", get)
	g.must(t, "GRANT billing TO bob")
	expect("SET ROLE does not exclude", "", connect("bob"), "SET ROLE billing", get)

	g.must(t, "REVOKE readers FROM bob")
	expect("an admitted session does not ask again", "", bob, get)
	expect("REVOKE applies to a new session", denied, connect("bob"), get)
}

// TestTableRoleCosts counts the queries with which a proxy checks that a user is a member of Config.TableRole. The
// proxy is in front of a standby, so each check queries the standby and then asks the primary to confirm the answer. A
// Parse alone must cause no check, and neither must any call after a successful check. If the primary does not respond,
// the proxy must accept the standby's answer.
func TestTableRoleCosts(t *testing.T) {
	need.CI(t)
	t.Parallel()
	pg := pgtest.New(t, pgtest.Options{Config: []string{"shared_preload_libraries = pg_stat_statements"}})
	const setup = "CREATE EXTENSION pg_stat_statements; CREATE ROLE flags; CREATE ROLE alice LOGIN IN ROLE flags"
	if _, err := connectPgx(t, pg.URL()).Exec(t.Context(), setup); err != nil {
		t.Fatal(err)
	}
	standby, err := pg.Standby(t.Context(), "", "")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = standby.Close() })

	// confirm simulates the primary: it denies the membership at the first call, confirms it at the second, and does
	// not respond to later calls.
	var confirmations atomic.Int32
	confirm := func(ctx context.Context, _ change.Membership) (bool, error) {
		if n := confirmations.Add(1); n <= 2 {
			return n == 2, nil
		}
		if deadline, ok := ctx.Deadline(); !ok || time.Until(deadline) > confirmLimit {
			t.Error("the context lacks the deadline that limits a dial")
		}
		<-ctx.Done()
		return false, &sqlstate.Error{State: sqlstate.ObjectNotInPrerequisiteState, Message: "no response"}
	}
	srv, addr := startProxy(t, Config{
		Upstream: standby.Addr(), Table: wiretest.NewTable(), TableRole: "flags", ConfirmMember: confirm,
	})

	c := loginAs(t, "alice", addr)
	run := func(sql string) string { return sqlstateOf(t, c.Exec(t.Context(), sql).Close()) }
	run("BEGIN")
	if _, err := c.Prepare(t.Context(), "copy", "COPY (SELECT raftable('k')) TO STDOUT", nil); err != nil {
		t.Fatal(err)
	}
	run("ROLLBACK")

	for i, want := range []string{sqlstate.InsufficientPrivilege, "", "", ""} {
		if state := run("SELECT raftable('k'); SELECT raftable('k', 'v') FROM pg_am; LISTEN raftable"); state != want {
			t.Errorf("round %d returns %q, want %q", i, state, want)
		}
		if err := srv.CheckMembers(func([]uint32) ([]uint32, error) { return nil, nil }); err != nil {
			t.Fatal(err)
		}
	}

	var queries int32
	const count = "SELECT sum(calls) FROM pg_stat_statements WHERE query ~ 'pg_has_role[(]SESSION_USER'"
	if err := connectPgx(t, standby.URL()).QueryRow(t.Context(), count).Scan(&queries); err != nil {
		t.Fatal(err)
	}
	if queries != 2 || confirmations.Load() != 2 {
		t.Errorf("there were %d queries and %d confirmations, want 2 of each: none after the admission",
			queries, confirmations.Load())
	}

	c = loginAs(t, "alice", addr)
	if state := run("SELECT raftable('k')"); state != "" || confirmations.Load() != 3 {
		t.Errorf("with a silent primary, the call returns %q after %d confirmations, want success after 3",
			state, confirmations.Load())
	}
}
