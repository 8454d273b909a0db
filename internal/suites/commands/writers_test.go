package commands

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
	"github.com/raftproxy/raftproxy/internal/testing/e2e"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/poll"
)

// TestWriters checks that access rules which are managed through one node are enforced on another node.
func TestWriters(t *testing.T) {
	t.Parallel()
	g := e2e.NewGroup(t, group.Options{Nodes: 3})
	one, two := g.Nodes()[0], g.Nodes()[1]
	env := []string{"RAFTPROXY_ADMIN=" + one.Admin}
	writers := func(args ...string) e2e.Result {
		t.Helper()
		return e2e.Run(t, env, append([]string{"writers"}, args...)...)
	}
	const everybody = "PREFIX  ROLE\n\"\"      (everybody)\n"
	writers().Check(t, 0, everybody, "")
	writers("flags", "--everybody").Check(t, 2, "", "cannot be used with a role")
	writers("--prefix", "x").Check(t, 2, "", "--prefix requires a role or --everybody")
	writers("--prefix", strings.Repeat("x", 513), "flags").Check(t, 1, "", "22001")
	if r := writers("flgas"); r.Code != 0 || !strings.Contains(r.ErrOut, "could not check that PostgreSQL has the role") {
		t.Errorf("without a client: got %+v, want success with a warning that the role was not checked", r)
	}
	for _, n := range []*group.Node{one, two} {
		e2e.MustPsql(t, n.URL(), `CREATE ROLE flags; CREATE ROLE "a b"; CREATE ROLE bob`)
	}
	idle, err := pgx.Connect(t.Context(), one.URL())
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = idle.Close(t.Context()) }()
	poll.For(t, "the role is checked", func() error {
		if r := writers("flgas"); r.Code != 1 || !strings.Contains(r.ErrOut, `PostgreSQL has no role "flgas"`) {
			return errors.New(r.ErrOut)
		}
		return nil
	})
	change := func(args ...string) (r e2e.Result) {
		t.Helper()
		poll.For(t, "PostgreSQL answers in time whether the role exists", func() error {
			r = writers(args...)
			if r.Code == 0 && strings.Contains(r.ErrOut, "could not check") {
				return errors.New(r.ErrOut)
			}
			return nil
		})
		reportsOpen := strings.Contains(r.ErrOut, `everybody may still change the keys that begin with ["open/"]`)
		wantOpen := slices.Equal(args, []string{"flags"})
		if r.Code != 0 || reportsOpen != wantOpen || (!wantOpen && r.ErrOut != "") {
			t.Errorf("writers %q: got %+v, want exit code 0 (warning about open/: %v)", args, r, wantOpen)
		}
		return r
	}
	change("a b", "--prefix", "app/")
	change("--everybody", "--prefix", "open/")
	change("--everybody", "--prefix", "gone/")
	change("--remove", "--prefix", "gone/")
	writers("--remove", "--prefix", "gone/").Check(t, 1, "", `there is no access rule for the prefix "gone/"`)
	writers("--remove", "flags").Check(t, 2, "", "--remove cannot be used with a role")
	r := change("flags")
	want := "PREFIX   ROLE\n\"\"       flags\n\"app/\"   a b\n\"open/\"  (everybody)\n"
	if !strings.HasPrefix(r.Out, want) ||
		!strings.Contains(r.Out, `raftproxy.writers = E'"a b", "flags"';`) || !strings.Contains(r.Out, "FROM PUBLIC;") {
		t.Errorf("writers flags: got %+v, want %q and the SQL that restricts the extension", r, want)
	}
	writers("--json").Check(t, 0, "{\n  \"\": \"flags\",\n  \"app/\": \"a b\",\n  \"open/\": \"\"\n}\n", "")

	poll.For(t, "the other node has the rules", func() error {
		out, err := e2e.Psql(t.Context(), two.URL(), "SET ROLE bob; SELECT raftable('app/k', 'v')")
		if err == nil || !strings.Contains(err.Error()+out, `Only members of the role "a b" may change it.`) {
			return errors.Join(errors.New(out), err)
		}
		return nil
	})
	e2e.MustPsql(t, two.URL(), "SET ROLE bob; SELECT raftable('open/k', 'v')")
	e2e.Run(t, env, "set", "app/k", "by the endpoint").Check(t, 0, "", "")
	e2e.WaitForLog(t, two, `"user":"postgres"`)
	e2e.WaitForLog(t, two, `"key":"app/k","role":"a b"`)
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
	if r := e2e.Run(t, env, "status", "--json"); !strings.Contains(r.Out, `"app/": "a b"`) {
		t.Errorf("the status has no rules: %+v", r)
	}
	e2e.MustPsql(t, one.URL(), "ALTER ROLE flags RENAME TO renamed; SELECT raftable('open/k', 'v')")
	if r := e2e.Run(t, env, "status"); !strings.Contains(r.Out, `PostgreSQL had no role "flags"`) {
		t.Errorf("the status does not report the renamed role: %+v", r)
	}
	e2e.MustPsql(t, one.URL(), "ALTER ROLE renamed RENAME TO flags")
	poll.For(t, "the status reports no missing role", func() error {
		if r := e2e.Run(t, env, "status"); strings.Contains(r.Out, "had no role") {
			return errors.New(r.Out)
		}
		return nil
	})
	file := filepath.Join(t.TempDir(), "export")
	e2e.Run(t, env, "export", file).Check(t, 0, "", "")
	if exported, err := os.ReadFile(file); err != nil || strings.Contains(string(exported), "flags") {
		t.Errorf("export has the rules: %s, %v", exported, err)
	}
	// The --everybody flag without a prefix removes all rules.
	if r := change("--everybody"); !strings.HasPrefix(r.Out, everybody+"\n") || !strings.Contains(r.Out, "TO PUBLIC;") {
		t.Errorf("writers --everybody prints %q, want no rules and a grant to PUBLIC", r.Out)
	}
	writers().Check(t, 0, everybody, "")
	writers("").Check(t, 2, "", "the role must not be empty")
}

// TestRevokeOnStandby checks that a REVOKE stops a user's writes through a standby that has not replayed it yet.
func TestRevokeOnStandby(t *testing.T) {
	need.CI(t)
	t.Parallel()
	g := e2e.NewGroup(t, group.Options{Nodes: 2, Replicas: true})
	n, primary, standby := g.Nodes()[0], g.Nodes()[0].Postgres, g.Nodes()[1].Postgres
	e2e.MustPsql(t, primary.URL(), "CREATE ROLE flags; CREATE ROLE alice IN ROLE flags; CREATE ROLE carol IN ROLE flags")
	e2e.WaitForOutput(t, standby.URL(), "SELECT count(*) FROM pg_roles WHERE rolname = 'carol'", "1")
	poll.For(t, "the rule is set", func() error {
		_, err := n.Client().SetWriters(t.Context(), "flags/", "flags")
		return err
	})
	e2e.MustPsql(t, standby.URL(), "SELECT pg_wal_replay_pause()")
	e2e.MustPsql(t, primary.URL(), "REVOKE flags FROM alice")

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
	e2e.MustPsql(t, primary.URL(), endConnections)
	want("", "carol", set)
	e2e.MustPsql(t, primary.URL(), "REVOKE EXECUTE ON FUNCTION to_regrole FROM PUBLIC")
	// After the REVOKE above, the primary is running, but cannot confirm any role membership.
	want("55000", "alice", set)
	if err := primary.Kill(); err != nil {
		t.Fatal(err)
	}
	want("", "carol", set)
}

// TestWritersWithOwnLogin checks that "raftproxy writers" warns if the role of a new access rule does not exist. The
// node has no client sessions, so it must look up the role through its own connection to PostgreSQL.
func TestWritersWithOwnLogin(t *testing.T) {
	need.CI(t)
	t.Parallel()
	n := e2e.NewGroup(t, group.Options{Nodes: 2, Replicas: true}).Nodes()[0]
	e2e.MustPsql(t, n.Postgres.URL(), "CREATE ROLE flags")

	for role, warns := range map[string]bool{"flags": false, "flgas": true} {
		poll.For(t, "the role "+role+" is checked", func() error {
			r := e2e.Run(t, nil, "writers", role, "--admin", n.Admin)
			warned := strings.Contains(r.ErrOut, `warning: PostgreSQL has no role "flgas"`)
			if r.Code != 0 || !strings.Contains(r.Out, role) || warned != warns || (!warns && r.ErrOut != "") {
				return fmt.Errorf("%+v", r)
			}
			return nil
		})
	}
}
