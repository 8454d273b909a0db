package proxy

import (
	"context"
	"errors"
	"maps"
	"slices"
	"testing"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/raftproxy/raftproxy/internal/sqlstate"
	"github.com/raftproxy/raftproxy/internal/testing/poll"
)

// revokeAll lets CheckMembers find that all logins have lost the role.
func (g *guarded) revokeAll(t *testing.T) {
	t.Helper()
	if err := g.srv.CheckMembers(func(logins []uint32) ([]uint32, error) { return logins, nil }); err != nil {
		t.Fatal(err)
	}
}

// TestRevoke checks that each way to use the table fails after a REVOKE, although the session has used it before, and
// although its transaction holds a lock and a write at commit. After a new GRANT, the same session works again.
func TestRevoke(t *testing.T) {
	t.Parallel()
	g := startGuarded(t, Config{TableRole: "flags"}, nil)
	g.must(t, "SET synchronous_commit = off")
	c := loginAs(t, "alice", g.addr)

	for style, send := range sendStyles {
		run := func(statements ...string) string { return sqlstateOf(t, send(t.Context(), c, statements)) }
		reset := func() {
			if err := c.Exec(t.Context(), "ROLLBACK; UNLISTEN *; DEALLOCATE ALL").Close(); err != nil {
				t.Fatal(err)
			}
		}

		for _, statements := range tableUses(t) {
			g.must(t, "GRANT flags TO alice")
			before := run(slices.Concat([]string{"BEGIN"}, statements)...)
			reset()
			if state := run("BEGIN", "SELECT raftable_lock('l')", "SELECT raftable_on_commit('k', 'v')"); state != "" {
				t.Fatalf("%s: a member gets %s", style, state)
			}

			g.must(t, "REVOKE flags FROM alice")
			g.revokeAll(t)
			rows := g.table.Rows()
			state := run(statements...)
			unsupported := state == before && state == sqlstate.FeatureNotSupported
			if state != sqlstate.InsufficientPrivilege && !unsupported {
				t.Errorf("%s: %q returns %q after a REVOKE, want 42501", style, statements, state)
			}
			reset()
			if !maps.Equal(rows, g.table.Rows()) {
				t.Errorf("%s: %q has changed the table after a REVOKE", style, statements)
			}
		}
	}
}

// TestRevokeDuringWork revokes the role from sessions that are in the middle of something.
func TestRevokeDuringWork(t *testing.T) {
	t.Parallel()
	g := startGuarded(t, Config{TableRole: "flags"}, nil)
	ctx, cancel := context.WithTimeout(t.Context(), poll.Limit)
	defer cancel()
	run := func(c *pgconn.PgConn, sql string) string { return sqlstateOf(t, c.Exec(ctx, sql).Close()) }
	begin := func(sql string) *pgconn.PgConn {
		c := loginAs(t, "alice", g.addr)
		if state := run(c, sql); state != "" {
			t.Fatalf("%s: %s", sql, state)
		}
		return c
	}

	holder := begin("BEGIN; SELECT raftable_lock('l'); SELECT raftable_on_commit('committed', 'yes')")
	cursor := begin("BEGIN; DECLARE c CURSOR FOR SELECT raftable(k, 'late') FROM t")
	listener := begin(`LISTEN "raftable:secret"`)
	prepared := begin("SELECT raftable('k')")
	if _, err := prepared.Prepare(ctx, "get", "SELECT raftable('secret')", nil); err != nil {
		t.Fatal(err)
	}
	poller := begin("SELECT raftable('k')")
	polled := poller.Exec(ctx, "SELECT * FROM raftable_changes(0, 'secret', 60000)")
	locked := begin("BEGIN").Exec(ctx, "SELECT raftable_lock('l', 60000)")
	eventually(t, "the poll and the lock wait", func() bool {
		waiting := 0
		for _, s := range g.srv.allSessions() {
			s.Do(func() {
				if s.handler != nil && s.handler.wait.waiting && s.admitted() {
					waiting++
				}
			})
		}
		return waiting == 2
	})

	g.must(t, "SELECT pg_advisory_lock(1)")
	late := begin("SELECT raftable('k')")
	listened := late.Exec(ctx, `SELECT pg_advisory_xact_lock(1); LISTEN "raftable:secret"`)
	eventually(t, "the LISTEN waits", func() (waits bool) {
		return g.admin.QueryRow(ctx, "SELECT true FROM pg_locks WHERE NOT granted").Scan(&waits) == nil
	})

	g.must(t, "REVOKE flags FROM alice")
	failure := errors.New("no login")
	if err := g.srv.CheckMembers(func(all []uint32) ([]uint32, error) { return all, failure }); err != failure {
		t.Errorf("CheckMembers returns %v, want the error of the check", err)
	}
	if state := run(prepared, "SELECT raftable('k')"); state != "" {
		t.Errorf("after a failed check, a get returns %s, want no error", state)
	}

	g.revokeAll(t)
	g.table.Put("secret", "new")
	g.must(t, "SELECT pg_advisory_unlock(1)")
	const denied = sqlstate.InsufficientPrivilege
	for _, c := range []struct{ name, got, want string }{
		{"the long poll", sqlstateOf(t, polled.Close()), denied},
		{"the prepared get", sqlstateOf(t, prepared.ExecPrepared(ctx, "get", nil, nil, nil).Read().Err), denied},
		{"the FETCH of writes", run(cursor, "FETCH ALL c"), denied},
		{"the listener", sqlstateOf(t, listener.WaitForNotification(ctx)), sqlstate.AdminShutdown},
		{"the late LISTEN", sqlstateOf(t, listened.Close()), ""},
		{"the late listener", sqlstateOf(t, late.WaitForNotification(ctx)), sqlstate.AdminShutdown},
		{"the COMMIT", run(holder, "COMMIT"), ""},
		{"the wait for the lock", sqlstateOf(t, locked.Close()), denied},
		{"the next holder of the lock", run(loginAs(t, "postgres", g.addr), "BEGIN; SELECT raftable_lock('l', 60000)"), ""},
	} {
		if c.got != c.want {
			t.Errorf("%s returns %q, want %q", c.name, c.got, c.want)
		}
	}
	if got, want := g.table.Rows(), map[string]string{"secret": "new", "committed": "yes"}; !maps.Equal(got, want) {
		t.Errorf("the table has %v, want %v", got, want)
	}
}
