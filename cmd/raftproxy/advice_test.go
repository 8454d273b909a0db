package main

import (
	"errors"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
)

// TestPrimaryUseNamesLoss chooses an old primary. The command asks on a terminal, and warns in a script.
func TestPrimaryUseNamesLoss(t *testing.T) {
	t.Parallel()
	var choices atomic.Int32
	node := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body := `{"number":1,"id":"1","servers":[{"address":"a:1","role":"outdated","timeline":1},{"address":"b:1",` +
			`"role":"primary","timeline":2}]}`
		if r.URL.Path == "/v1/primary/use" {
			choices.Add(1)
			body = `{"server":"b:1"}`
		}
		w.Header().Set("Content-Type", "application/json")
		_, _ = w.Write([]byte(body))
	}))
	defer node.Close()
	const loss = "clients lose all writes that exist only on b:1"
	use := func(args ...string) []string {
		return append([]string{"primary", "use", "--admin", node.Listener.Addr().String()}, args...)
	}
	if r := runProgram(t, nil, use("b:1")...); r.code != 0 || r.errOut != "" {
		t.Errorf("the current primary: %+v", r)
	}
	if r := runProgram(t, nil, use("a:1")...); r.code != 0 || !strings.Contains(r.errOut, loss) || choices.Load() != 2 {
		t.Errorf("in a script: %+v", r)
	}
	for _, c := range []struct {
		flag, answer, want string
		chooses            bool
	}{
		{"--yes=false", "\n", "nothing was changed", false},
		{"--yes=false", "y\n", "the primary is a:1", true},
		{"--yes", "", "the primary is a:1", true},
	} {
		choices.Store(0)
		cmd := exec.CommandContext(t.Context(), binary, use("a:1", c.flag)...)
		s := startAtTerminal(t, cmd)
		s.waitForText(t, loss)
		if c.answer == "" {
			s.waitForText(t, c.want)
		} else {
			s.waitForText(t, "[y/N]")
			s.typeText(t, c.answer, c.want)
		}
		if err := cmd.Wait(); (err == nil) != c.chooses || (choices.Load() == 1) != c.chooses {
			t.Errorf("%+v: %v, %d requests", c, err, choices.Load())
		}
	}
}

// TestRestoreBesideGroup restores a backup while two members run. This needs --force, and both groups then report it.
func TestRestoreBesideGroup(t *testing.T) {
	t.Parallel()
	nodes := newGroup(t, group.Options{Nodes: 3, OneServer: true}).Nodes()
	first, file := nodes[0], filepath.Join(t.TempDir(), "backup")
	if r := runProgram(t, nil, "backup", file, "--admin", first.Admin); r.code != 0 {
		t.Fatalf("%+v", r)
	}
	if err := errors.Join(first.Stop(), os.RemoveAll(first.DataDir())); err != nil {
		t.Fatal(err)
	}
	restore := append([]string{"restore", file}, first.Args()[1:]...)
	r := runProgram(t, nil, restore...)
	if r.code != exitFailed || !strings.Contains(r.errOut, "nothing was changed, because members of a group are running") {
		t.Fatalf("%+v", r)
	}
	if r := runProgram(t, nil, append(restore, "--force")...); r.code != 0 {
		t.Fatalf("%+v", r)
	}
	if err := first.Start(t.Context()); err != nil {
		t.Fatal(err)
	}
	for _, n := range nodes {
		waitFor(t, "the status reports the other group, and no other cause", func() error {
			r := runProgram(t, nil, "status", "--admin", n.Admin)
			if !strings.Contains(r.out, "Another group is running") || strings.Contains(r.out, "members add") ||
				strings.Contains(r.out, "repair the network") {
				return errors.New(r.out + r.errOut)
			}
			return nil
		})
	}
}
