package main

import (
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/testing/poll"
)

// TestWriters manages access rules through one node, and meets them on another one.
func TestWriters(t *testing.T) {
	t.Parallel()
	g := newGroup(t, group.Options{Nodes: 3})
	one, two := g.Nodes()[0], g.Nodes()[1]
	env := []string{"RAFTPROXY_ADMIN=" + one.Admin}
	writers := func(args ...string) result {
		t.Helper()
		return runProgram(t, env, append([]string{"writers"}, args...)...)
	}
	const everybody = "PREFIX  ROLE\n\"\"      (everybody)\n"
	writers().check(t, 0, everybody, "")
	writers("flags", "--everybody").check(t, 2, "", "cannot be used with a role")
	writers("--prefix", "x").check(t, 2, "", "--prefix requires a role or --everybody")
	writers("--prefix", strings.Repeat("x", 65), "flags").check(t, 1, "", "22001")
	if r := writers("flgas"); r.code != 0 || !strings.Contains(r.errOut, "could not check that PostgreSQL has the role") {
		t.Errorf("without a client: %+v", r)
	}
	for _, n := range []*group.Node{one, two} {
		mustPsql(t, n.URL(), `CREATE ROLE flags; CREATE ROLE "a b"; CREATE ROLE bob`)
	}
	idle, err := pgx.Connect(t.Context(), one.URL())
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = idle.Close(t.Context()) }()
	poll.For(t, "the role is checked", func() error {
		if r := writers("flgas"); r.code != 1 || !strings.Contains(r.errOut, `PostgreSQL has no role "flgas"`) {
			return errors.New(r.errOut)
		}
		return nil
	})
	change := func(args ...string) (r result) {
		t.Helper()
		poll.For(t, "PostgreSQL answers in time whether the role exists", func() error {
			r = writers(args...)
			if r.code == 0 && strings.Contains(r.errOut, "could not check") {
				return errors.New(r.errOut)
			}
			return nil
		})
		reportsOpen := strings.Contains(r.errOut, `everybody may still change the keys that begin with ["open/"]`)
		if want := slices.Equal(args, []string{"flags"}); r.code != 0 || reportsOpen != want || !want && r.errOut != "" {
			t.Errorf("%q: %+v", args, r)
		}
		return r
	}
	change("a b", "--prefix", "app/")
	change("--everybody", "--prefix", "open/")
	change("--everybody", "--prefix", "gone/")
	change("--remove", "--prefix", "gone/")
	writers("--remove", "--prefix", "gone/").check(t, 1, "", `there is no access rule for the prefix "gone/"`)
	writers("--remove", "flags").check(t, 2, "", "--remove cannot be used with a role")
	r := change("flags")
	want := "PREFIX   ROLE\n\"\"       flags\n\"app/\"   a b\n\"open/\"  (everybody)\n"
	if !strings.HasPrefix(r.out, want) ||
		!strings.Contains(r.out, `raftproxy.writers = E'"a b", "flags"';`) || !strings.Contains(r.out, "FROM PUBLIC;") {
		t.Errorf("%+v", r)
	}
	writers("--json").check(t, 0, "{\n  \"\": \"flags\",\n  \"app/\": \"a b\",\n  \"open/\": \"\"\n}\n", "")

	poll.For(t, "the other node has the rules", func() error {
		out, err := psql(t.Context(), two.URL(), "SET ROLE bob; SELECT raftable('app/k', 'v')")
		if err == nil || !strings.Contains(err.Error()+out, `Only members of the role "a b" may change it.`) {
			return errors.Join(errors.New(out), err)
		}
		return nil
	})
	mustPsql(t, two.URL(), "SET ROLE bob; SELECT raftable('open/k', 'v')")
	runProgram(t, env, "set", "app/k", "by the endpoint").check(t, 0, "", "")
	waitForLog(t, two, `"user":"postgres"`)
	waitForLog(t, two, `"key":"app/k","role":"a b"`)
	resp, err := http.Get("http://" + two.Admin + "/metrics")
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = resp.Body.Close() }()
	metrics, err := io.ReadAll(resp.Body)
	if err != nil || strings.Contains(string(metrics), "raftproxy_denied_changes_total 0") ||
		!strings.Contains(string(metrics), "raftproxy_denied_changes_total ") {
		t.Errorf("the metric is missing or 0: %v", err)
	}
	if r := runProgram(t, env, "status", "--json"); !strings.Contains(r.out, `"app/": "a b"`) {
		t.Errorf("the status has no rules: %+v", r)
	}
	mustPsql(t, one.URL(), "ALTER ROLE flags RENAME TO renamed; SELECT raftable('open/k', 'v')")
	if r := runProgram(t, env, "status"); !strings.Contains(r.out, `PostgreSQL had no role "flags"`) {
		t.Errorf("the status does not report the renamed role: %+v", r)
	}
	mustPsql(t, one.URL(), "ALTER ROLE renamed RENAME TO flags")
	poll.For(t, "the status reports no missing role", func() error {
		if r := runProgram(t, env, "status"); strings.Contains(r.out, "had no role") {
			return errors.New(r.out)
		}
		return nil
	})
	file := filepath.Join(t.TempDir(), "export")
	runProgram(t, env, "export", file).check(t, 0, "", "")
	if exported, err := os.ReadFile(file); err != nil || strings.Contains(string(exported), "flags") {
		t.Errorf("export has the rules: %s, %v", exported, err)
	}
	if r := change("--everybody"); !strings.HasPrefix(r.out, everybody+"\n") || !strings.Contains(r.out, "TO PUBLIC;") {
		// Removes all.
		t.Errorf("it prints %s", r.out)
	}
	writers().check(t, 0, everybody, "")
	writers("").check(t, 2, "", "the role must not be empty")
}

// TestRevokeOnStandby writes through a standby that has not replayed a REVOKE.
func TestRevokeOnStandby(t *testing.T) {
	t.Parallel()
	g := newGroup(t, group.Options{Nodes: 2, Replicas: true})
	n, primary, standby := g.Nodes()[0], g.Nodes()[0].Postgres, g.Nodes()[1].Postgres
	mustPsql(t, primary.URL(), "CREATE ROLE flags; CREATE ROLE alice IN ROLE flags; CREATE ROLE carol IN ROLE flags")
	waitForOutput(t, standby.URL(), "SELECT count(*) FROM pg_roles WHERE rolname = 'carol'", "1")
	poll.For(t, "the rule is set", func() error {
		_, err := n.Client().SetWriters(t.Context(), "flags/", "flags")
		return err
	})
	mustPsql(t, standby.URL(), "SELECT pg_wal_replay_pause()")
	mustPsql(t, primary.URL(), "REVOKE flags FROM alice")

	conn, err := pgx.Connect(t.Context(), n.URL()+"&options=-c%20raftable.target%3Dstandby")
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = conn.Close(t.Context()) }()
	want := func(state, user, sql string) {
		t.Helper()
		poll.For(t, fmt.Sprintf("%s gets %q for %s", user, state, sql), func() error {
			if _, err := conn.Exec(t.Context(), "ROLLBACK; RESET ROLE; SET SESSION AUTHORIZATION "+user); err != nil {
				t.Fatal(err)
			}
			_, err := conn.Exec(t.Context(), sql)
			if e := (*pgconn.PgError)(nil); errors.As(err, &e) && e.Code == state {
				return nil
			}
			if err == nil && state != "" {
				t.Fatalf("%s may run %s", user, sql)
			}
			return err
		})
	}
	const set = "SELECT raftable('flags/k', 'v')"
	for _, sql := range []string{
		set,
		"SET ROLE flags; " + set,
		"SELECT raftable('flags/' || i, 'v') FROM generate_series(1, 2) i",
		"BEGIN; SELECT raftable_lock('flags/l')",
	} {
		want("42501", "alice", sql)
		want("", "carol", sql)
	}
	want("", "alice", "SELECT raftable('k', 'v')")

	const endConnections = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'raftproxy' " +
		"AND query LIKE '%pg_has_role%'"
	mustPsql(t, primary.URL(), endConnections)
	want("", "carol", set)
	mustPsql(t, primary.URL(), "REVOKE EXECUTE ON FUNCTION to_regrole FROM PUBLIC")
	want("55000", "alice", set) // the primary is there, but does not confirm anything
	if err := primary.Kill(); err != nil {
		t.Fatal(err)
	}
	want("", "carol", set)
}
