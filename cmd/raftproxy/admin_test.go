package main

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
	"github.com/raftproxy/raftproxy/internal/testing/poll"
)

// TestCommandsAndSQLAgree uses the table through commands, SQL and shared memory.
func TestCommandsAndSQLAgree(t *testing.T) {
	t.Parallel()
	g := newGroup(t, group.Options{Nodes: 3})
	n, other := g.Nodes()[0], g.Nodes()[1]
	ask := func(args ...string) result {
		t.Helper()
		return runProgram(t, []string{"RAFTPROXY_ADMIN=" + n.Admin}, args...)
	}
	ask("list").check(t, 0, "", "")
	ask("list", "--json").check(t, 0, "{\"keys\":[]}\n", "")
	ask("set", "by/command", "a b").check(t, 0, "", "")
	mustPsql(t, n.URL(), `select raftable('by SQL', E'tab\there\nline \\ end')`)
	ask("set", "..", "é").check(t, 0, "", "")

	if out := mustPsql(t, n.URL(), "select raftable('by/command'), raftable('..')"); out != "a b|é" {
		t.Errorf("SQL sees %q", out)
	}
	ask("get", "by/command").check(t, 0, "a b\n", "")
	ask("get", "..").check(t, 0, "é\n", "")
	ask("get", "by SQL").check(t, 0, "tab\there\nline \\ end\n", "")
	ask("get", "none").check(t, 1, "", `there is no key "none"`)
	runProgram(t, nil, "get", "--linearizable", "by/command", "--admin", other.Admin).check(t, 0, "a b\n", "")

	lines := "..\té\nby SQL\ttab\\there\\nline \\\\ end\nby/command\ta b\n"
	asJSON := `{"keys":[
{"key":"..","value":"é"}
,{"key":"by SQL","value":"tab\there\nline \\ end"}
,{"key":"by/command","value":"a b"}
]}
`
	ask("list").check(t, 0, lines, "")
	ask("list", "--json").check(t, 0, asJSON, "")
	ask("list", "--linearizable").check(t, 0, lines, "")
	ask("list", "--shm", n.ShmPath()).check(t, 0, lines, "")
	ask("list", "--shm", n.ShmPath(), "--json").check(t, 0, asJSON, "")

	ask("delete", "by/command").check(t, 0, "", "")
	ask("delete", "by/command").check(t, 0, "", "")
	ask("list", "--shm", n.ShmPath()).check(t, 0, "..\té\nby SQL\ttab\\there\\nline \\\\ end\n", "")
	ask("set", strings.Repeat("k", 65), "v").check(t, 1, "", "SQLSTATE 22001")
	ask("set", "k", strings.Repeat("v", 100_000)).check(t, 0, "", "")
	checkStdinSet(t, n)
	checkStatus(t, g)
}

// checkStdinSet sets a value that is too long for a command line, and then one that is too long for the table.
func checkStdinSet(t *testing.T, n *group.Node) {
	t.Helper()
	for _, tc := range []struct {
		size  int
		state string
	}{{1 << 20, ""}, {1<<20 + 1, "54000"}} {
		cmd := exec.CommandContext(t.Context(), binary, "set", "long", "-", "--admin", n.Admin)
		value := strings.Repeat("x", tc.size)
		cmd.Stdin = strings.NewReader(value)
		out, err := cmd.CombinedOutput()
		if (err != nil) != (tc.state != "") || !strings.Contains(string(out), tc.state) {
			t.Errorf("set of %d bytes: %v %s", tc.size, err, out)
		}
		if tc.state == "" {
			if got := mustPsql(t, n.URL(), "select raftable('long')"); got != value {
				t.Errorf("got %d bytes of %d", len(got), tc.size)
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
			r := runProgram(t, nil, "status", "--json", "--admin", n.Admin)
			var s node.Status
			d := json.NewDecoder(strings.NewReader(r.out))
			d.DisallowUnknownFields()
			if err := d.Decode(&s); err != nil || r.code != 0 {
				t.Fatalf("%+v: %v", r, err)
			}
			if s.Number != n.ID || len(s.Members) != 3 || !s.Members[n.ID-1].Self || s.Members[n.ID-1].Address != n.Raft ||
				!s.Ready || s.Leader != leader.ID || s.Term == 0 || s.ShmPath != n.ShmPath() || len(s.StateHash) != 16 {
				return fmt.Errorf("status of node %d: %s", n.ID, r.out)
			}
			all = append(all, s)
		}
		for _, s := range all {
			if s.AppliedIndex != all[0].AppliedIndex || s.StateHash != all[0].StateHash || s.Keys != all[0].Keys ||
				s.Bytes != all[0].Bytes {
				return fmt.Errorf("%+v", all)
			}
		}
		r := runProgram(t, nil, "status", "--admin", leader.Admin)
		for _, want := range []string{
			fmt.Sprintf("node        %d, ", leader.ID), "table       ready\n",
			fmt.Sprintf("leader      node %d, term ", leader.ID),
			"content     4 keys, ", " bytes of 256MiB, revision ", fmt.Sprintf("member %d    %s, voter, this node, leads\n",
				leader.ID, leader.Raft), "reachable\n",
		} {
			if !strings.Contains(r.out, want) {
				return fmt.Errorf("status has no %q:\n%s", want, r.out)
			}
		}
		return nil
	})
}

// TestHealthAndReadiness stops the PostgreSQL server of a node, and then the other nodes of its group.
func TestHealthAndReadiness(t *testing.T) {
	t.Parallel()
	g := newGroup(t, group.Options{Nodes: 3})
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
			t.Errorf("health: %d %s", got, body)
		}
	}
	const itsTable, serving = `{"name":"table","ok":true}`, `{"name":"serving","ok":true}`
	wait(200, `"ready":true`, `{"name":"postgres","ok":true}`, itsTable, serving)
	runProgram(t, nil, "status", "--ready", "--wait=1m", "--admin", n.Admin).check(t, 0, "ready\n", "")
	if err := n.Postgres.Stop(); err != nil {
		t.Fatal(err)
	}
	wait(503, `"ready":false`, `{"name":"postgres","ok":false,"reason":"`, itsTable, serving)
	runProgram(t, nil, "status", "--ready", "--admin", n.Admin).check(t, 1, "", "not ready: postgres: ")
	for _, part := range []string{
		"ready       no\n",
		"PROBLEM     PostgreSQL at " + n.Postgres.Addr() + " is not accepting connections from this node: ",
	} {
		if r := runProgram(t, nil, "status", "--admin", n.Admin); r.code != 0 || !strings.Contains(r.out, part) {
			t.Errorf("status without %q: %+v", part, r)
		}
	}
	// The table needs no PostgreSQL.
	runProgram(t, nil, "set", "k", "v", "--admin", n.Admin).check(t, 0, "", "")
	if err := n.Postgres.Restart(t.Context()); err != nil {
		t.Fatal(err)
	}
	wait(200, `"ready":true`)
	poll.For(t, "the status has no problems", func() error {
		s, err := statusOf(t.Context(), n.Client())
		if err == nil && (!s.PostgresUp || len(s.Problems) > 0) {
			err = fmt.Errorf("%+v", s)
		}
		return err
	})
	for _, other := range g.Nodes()[1:] {
		if err := other.Kill(); err != nil {
			t.Fatal(err)
		}
	}
	wait(503, `"ready":false`, `{"name":"postgres","ok":true}`, `{"name":"table","ok":false,"reason":"`, serving)
	r := runProgram(t, nil, "set", "k", "v", "--admin", n.Admin)
	if r.code != 1 || !strings.Contains(r.errOut, "SQLSTATE 55000") && !strings.Contains(r.errOut, "SQLSTATE 40003") {
		t.Errorf("set without a quorum: %+v", r)
	}
	checkWithoutQuorum(t, n)
	file := filepath.Join(t.TempDir(), "backup")
	for command, out := range map[string]string{"backup " + file: "", "export": tablefile.FailedExport} {
		runProgram(t, nil, append(strings.Fields(command), "--admin", n.Admin)...).
			check(t, 1, out, "raftproxy backup --local or raftproxy export --local")
	}
	if r := runProgram(t, nil, "backup", file, "--local", "--admin", n.Admin); r.code != 0 ||
		!strings.HasPrefix(r.out, file+" has 1 keys, as of revision ") {
		t.Errorf("a local backup: %+v", r)
	}
	runProgram(t, nil, "export", "--local", "--admin", n.Admin).check(t, 0, "{\"key\":\"k\",\"value\":\"v\"}\n", "")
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
	if !errors.As(err, &pg) || pg.Code != "55000" && pg.Code != "40003" {
		t.Errorf("set without a quorum: %v", err)
	}
	for sql, want := range map[string]string{"select raftable('k')": "v", "select 'postgres'": "postgres"} {
		var got string
		if err := conn.QueryRow(t.Context(), sql).Scan(&got); err != nil || got != want {
			t.Errorf("%s without a quorum: %q, %v", sql, got, err)
		}
	}
}
