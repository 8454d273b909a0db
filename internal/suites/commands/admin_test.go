package commands

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/raftproxy/raftproxy/internal/cli/tablefile"
	"github.com/raftproxy/raftproxy/internal/node"
	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/testing/e2e"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/poll"
)

// TestCommandsAndSQLAgree checks that commands, SQL and shared memory all see the same table.
func TestCommandsAndSQLAgree(t *testing.T) {
	need.CI(t)
	t.Parallel()
	g := e2e.NewGroup(t, group.Options{Nodes: 3})
	n, other := g.Nodes()[0], g.Nodes()[1]
	ask := func(args ...string) e2e.Result {
		t.Helper()
		return e2e.Run(t, []string{"RAFTPROXY_ADMIN=" + n.Admin}, args...)
	}

	ask("list").Check(t, 0, "", "")
	ask("list", "--json").Check(t, 0, "{\"keys\":[]}\n", "")
	ask("set", "by/command", "a b").Check(t, 0, "", "")
	e2e.MustPsql(t, n.URL(), `select raftable('by SQL', E'tab\there\nline \\ end')`)
	ask("set", "..", "é").Check(t, 0, "", "")

	if out := e2e.MustPsql(t, n.URL(), "select raftable('by/command'), raftable('..')"); out != "a b|é" {
		t.Errorf("SQL sees %q, want the two values that the command has set", out)
	}

	ask("get", "by/command").Check(t, 0, "a b\n", "")
	ask("get", "..").Check(t, 0, "é\n", "")
	ask("get", "by SQL").Check(t, 0, "tab\there\nline \\ end\n", "")
	ask("get", "none").Check(t, 1, "", `there is no key "none"`)
	e2e.Run(t, nil, "get", "--linearizable", "by/command", "--admin", other.Admin).Check(t, 0, "a b\n", "")

	lines := "..\té\nby SQL\ttab\\there\\nline \\\\ end\nby/command\ta b\n"
	asJSON := `{"keys":[
{"key":"..","value":"é"}
,{"key":"by SQL","value":"tab\there\nline \\ end"}
,{"key":"by/command","value":"a b"}
]}
`

	ask("list").Check(t, 0, lines, "")
	ask("list", "--json").Check(t, 0, asJSON, "")
	ask("list", "--linearizable").Check(t, 0, lines, "")
	ask("list", "--shm", n.ShmPath()).Check(t, 0, lines, "")
	ask("list", "--shm", n.ShmPath(), "--json").Check(t, 0, asJSON, "")

	ask("delete", "by/command").Check(t, 0, "", "")
	ask("delete", "by/command").Check(t, 0, "", "")
	ask("list", "--shm", n.ShmPath()).Check(t, 0, "..\té\nby SQL\ttab\\there\\nline \\\\ end\n", "")
	ask("set", strings.Repeat("k", 513), "v").Check(t, 1, "", "SQLSTATE 22001")
	ask("set", "k", strings.Repeat("v", 100_000)).Check(t, 0, "", "")

	checkStdinSet(t, n)
	checkStatus(t, g)
}

// checkStdinSet sets values from standard input: first a value that is too long for a command line, and then a value
// that is too long for the table.
func checkStdinSet(t *testing.T, n *group.Node) {
	t.Helper()
	for _, tc := range []struct {
		size  int
		state string
	}{{1 << 20, ""}, {1<<20 + 1, "54000"}} {
		cmd := exec.CommandContext(t.Context(), e2e.Program(), "set", "long", "-", "--admin", n.Admin)
		value := strings.Repeat("x", tc.size)
		cmd.Stdin = strings.NewReader(value)
		out, err := cmd.CombinedOutput()
		if (err != nil) != (tc.state != "") || !strings.Contains(string(out), tc.state) {
			t.Errorf("set of %d bytes: got %v and %q, want SQLSTATE %q", tc.size, err, out, tc.state)
		}
		if tc.state == "" {
			if got := e2e.MustPsql(t, n.URL(), "select raftable('long')"); got != value {
				t.Errorf("the stored value differs: got %d bytes, want %d", len(got), tc.size)
			}
		}
	}
}

// checkStatus compares what the nodes report about themselves, as JSON and as text.
func checkStatus(t *testing.T, g *group.Group) {
	t.Helper()
	var leader *group.Node
	poll.For(t, "the same state on all nodes", func() (err error) {
		leader, err = g.Leader(t.Context())
		if err != nil {
			return err
		}

		var all []node.Status
		for _, n := range g.Nodes() {
			r := e2e.Run(t, nil, "status", "--json", "--admin", n.Admin)
			var s node.Status
			d := json.NewDecoder(strings.NewReader(r.Out))
			d.DisallowUnknownFields()
			if err := d.Decode(&s); err != nil || r.Code != 0 {
				t.Fatalf("status --json: got %+v, %v; want exit code 0 and only known fields", r, err)
			}

			listsItself := len(s.Members) == 3 && s.Members[n.ID-1].Self && s.Members[n.ID-1].Address == n.Raft
			knowsLeader := s.Leader == leader.ID && s.Term != 0
			hasTable := s.Ready && s.ShmPath == n.ShmPath() && len(s.StateHash) == 16
			if s.Number != n.ID || !listsItself || !knowsLeader || !hasTable {
				return fmt.Errorf("status of node %d: %s", n.ID, r.Out)
			}
			all = append(all, s)
		}

		for _, s := range all {
			if s.AppliedIndex != all[0].AppliedIndex || s.StateHash != all[0].StateHash || s.Keys != all[0].Keys ||
				s.Bytes != all[0].Bytes {
				return fmt.Errorf("%+v", all)
			}
		}

		r := e2e.Run(t, nil, "status", "--admin", leader.Admin)
		for _, want := range []string{
			fmt.Sprintf("node        %d, ", leader.ID), "table       ready\n",
			fmt.Sprintf("leader      node %d, term ", leader.ID),
			"content     4 keys, ", " bytes of 256MiB, revision ", fmt.Sprintf("member %d    %s, voter, this node, leads\n",
				leader.ID, leader.Raft), "reachable\n",
		} {
			if !strings.Contains(r.Out, want) {
				return fmt.Errorf("status has no %q:\n%s", want, r.Out)
			}
		}
		return nil
	})
}

// TestHealthAndReadiness checks what a node reports and which calls still work, first without its PostgreSQL server,
// and then without a quorum.
func TestHealthAndReadiness(t *testing.T) {
	need.CI(t)
	t.Parallel()
	g := e2e.NewGroup(t, group.Options{Nodes: 3})
	n := g.Nodes()[0]

	get := func(path string) (int, string) {
		t.Helper()
		resp, err := http.Get("http://" + n.Admin + path)
		if err != nil {
			t.Fatal(err)
		}
		defer func() { _ = resp.Body.Close() }()
		b, err := io.ReadAll(resp.Body)
		if err != nil {
			t.Fatal(err)
		}
		return resp.StatusCode, string(bytes.TrimSpace(b))
	}

	wait := func(status int, parts ...string) {
		t.Helper()
		poll.For(t, "readiness", func() error {
			got, body := get("/readyz")
			for _, p := range parts {
				if got != status || !strings.Contains(body, p) {
					return fmt.Errorf("%d %s", got, body)
				}
			}
			return nil
		})
		if got, body := get("/healthz"); got != 200 || body != `{"alive":true}` {
			t.Errorf("GET /healthz: got %d %s, want 200 and alive", got, body)
		}
	}

	const itsTable, serving = `{"name":"table","ok":true}`, `{"name":"serving","ok":true}`
	wait(200, `"ready":true`, `{"name":"postgres","ok":true}`, itsTable, serving)
	e2e.Run(t, nil, "status", "--ready", "--wait=1m", "--admin", n.Admin).Check(t, 0, "ready\n", "")

	// Without PostgreSQL, the node is alive but not ready.
	if err := n.Postgres.Stop(); err != nil {
		t.Fatal(err)
	}
	wait(503, `"ready":false`, `{"name":"postgres","ok":false,"reason":"`, itsTable, serving)
	e2e.Run(t, nil, "status", "--ready", "--admin", n.Admin).Check(t, 1, "", "not ready: postgres: ")
	for _, part := range []string{
		"ready       no\n",
		"PROBLEM     PostgreSQL at " + n.Postgres.Addr() + " is not accepting connections from this node: ",
	} {
		if r := e2e.Run(t, nil, "status", "--admin", n.Admin); r.Code != 0 || !strings.Contains(r.Out, part) {
			t.Errorf("status without %q: %+v", part, r)
		}
	}

	// Commands on the table work without PostgreSQL.
	e2e.Run(t, nil, "set", "k", "v", "--admin", n.Admin).Check(t, 0, "", "")

	if err := n.Postgres.Restart(t.Context()); err != nil {
		t.Fatal(err)
	}
	wait(200, `"ready":true`)
	poll.For(t, "the status has no problems", func() error {
		var s node.Status
		err := n.Client().Status(t.Context(), &s)
		if err == nil && (!s.PostgresUp || len(s.Problems) > 0) {
			err = fmt.Errorf("%+v", s)
		}
		return err
	})

	// Without a quorum, only local reads work.
	for _, other := range g.Nodes()[1:] {
		if err := other.Kill(); err != nil {
			t.Fatal(err)
		}
	}
	wait(503, `"ready":false`, `{"name":"postgres","ok":true}`, `{"name":"table","ok":false,"reason":"`, serving)
	r := e2e.Run(t, nil, "set", "k", "v", "--admin", n.Admin)
	noQuorum := strings.Contains(r.ErrOut, "SQLSTATE 55000") || strings.Contains(r.ErrOut, "SQLSTATE 40003")
	if r.Code != 1 || !noQuorum {
		t.Errorf("set without a quorum: got %+v, want exit code 1 and SQLSTATE 55000 or 40003", r)
	}
	checkWithoutQuorum(t, n)

	file := filepath.Join(t.TempDir(), "backup")
	for command, out := range map[string]string{"backup " + file: "", "export": tablefile.FailedExport} {
		e2e.Run(t, nil, append(strings.Fields(command), "--admin", n.Admin)...).
			Check(t, 1, out, "raftproxy backup --local or raftproxy export --local")
	}
	if r := e2e.Run(t, nil, "backup", file, "--local", "--admin", n.Admin); r.Code != 0 ||
		!strings.HasPrefix(r.Out, file+" has 1 key, as of revision ") {
		t.Errorf("a local backup: got %+v, want exit code 0 and 1 key", r)
	}
	e2e.Run(t, nil, "export", "--local", "--admin", n.Admin).Check(t, 0, "{\"key\":\"k\",\"value\":\"v\"}\n", "")

	for _, other := range g.Nodes()[1:] {
		if err := other.Start(t.Context()); err != nil {
			t.Fatal(err)
		}
	}
	wait(200, `"ready":true`)
}

// checkWithoutQuorum checks that a set without a quorum fails and leaves the session intact. Local reads and
// PostgreSQL still work.
func checkWithoutQuorum(t *testing.T, n *group.Node) {
	t.Helper()
	conn, err := pgx.Connect(t.Context(), n.URL())
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = conn.Close(t.Context()) }()

	_, err = conn.Exec(t.Context(), "select raftable('k', 'w')")
	var pg *pgconn.PgError
	if !errors.As(err, &pg) || (pg.Code != "55000" && pg.Code != "40003") {
		t.Errorf("set without a quorum: got %v, want SQLSTATE 55000 or 40003", err)
	}

	for sql, want := range map[string]string{"select raftable('k')": "v", "select 'postgres'": "postgres"} {
		var got string
		if err := conn.QueryRow(t.Context(), sql).Scan(&got); err != nil || got != want {
			t.Errorf("%s without a quorum: got %q, %v; want %q", sql, got, err, want)
		}
	}
}

// TestCommandsAsTyped checks the output, the error and the exit code of commands as people really type them, including
// mistakes.
func TestCommandsAsTyped(t *testing.T) {
	need.CI(t)
	t.Parallel()
	g := e2e.NewGroup(t, group.Options{Nodes: 1})
	long := strings.Repeat("k", 513)
	for _, c := range []struct {
		args      string
		code      int
		out       string
		complaint string
	}{
		{"status --ready --wait 1m", 0, "ready\n", ""},
		{"set app/n -5", 0, "", ""},
		{"set -7 -- -x", 0, "", ""},
		{"get app/n", 0, "-5\n", ""},
		{"get app/n --json", 0, "{\n  \"key\": \"app/n\",\n  \"value\": \"-5\"\n}\n", ""},
		{"list", 0, "-7\t-x\napp/n\t-5\n", ""},
		{"list --prefix app/", 0, "app/n\t-5\n", ""},
		{"list --prefix app/ --shm " + g.Nodes()[0].ShmPath(), 0, "app/n\t-5\n", ""},
		{"set " + long + " v", 1, "", `the key "` + long + `" is too long`},
	} {
		e2e.Run(t, []string{"RAFTPROXY_ADMIN=" + g.Nodes()[0].Admin}, strings.Fields(c.args)...).
			Check(t, c.code, c.out, c.complaint)
	}
}
