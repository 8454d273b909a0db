package commands

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/raftproxy/raftproxy/internal/change"
	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/testing/browser"
	"github.com/raftproxy/raftproxy/internal/testing/e2e"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/poll"
)

// TestLongestKey uses the longest key in the commands, as the prefix of an access rule and of a cache, and on the
// status page.
func TestLongestKey(t *testing.T) {
	need.CI(t)
	t.Parallel()
	n := e2e.NewGroup(t, group.Options{Nodes: 1, Args: e2e.PatientSets}).Nodes()[0]
	stem := strings.Repeat("🔑", change.MaxKeyLength-1)
	key, sibling := stem+"/", stem+"🔒"
	run := func(args ...string) e2e.Result {
		t.Helper()
		r := e2e.Run(t, []string{"RAFTPROXY_ADMIN=" + n.Admin}, args...)
		if r.Code != 0 {
			t.Fatalf("%s: got %+v, want exit code 0", args[0], r)
		}
		return r
	}

	run("set", sibling, "v")
	run("get", sibling).Check(t, 0, "v\n", "")
	run("list", "--prefix", sibling).Check(t, 0, sibling+"\tv\n", "")
	run("delete", sibling)
	run("list").Check(t, 0, "", "")

	e2e.MustPsql(t, n.URL(), "CREATE ROLE owner; CREATE ROLE bob")
	run("writers", "--prefix", key, "owner")
	e2e.MustPsql(t, n.URL(), "SET ROLE bob; SELECT raftable_lease('"+sibling+"', 'holder', '1h')")
	_, err := e2e.Psql(t.Context(), n.URL(), "SET ROLE bob; SELECT raftable('"+key+"', 'v')")
	if err == nil || !strings.Contains(err.Error(), `Only members of the role "owner" may change it.`) {
		t.Errorf("a write against the rule: got %v, want a refusal", err)
	}

	if err := n.Client().SetExpiring(t.Context(), key, []byte("cached"), time.Hour); err != nil {
		t.Fatal(err)
	}
	if r := run("cache", "add", key); !strings.Contains(r.Out, "has 1 such value") {
		t.Errorf("cache add: got %+v, want one value", r)
	}

	t.Run("status page", func(t *testing.T) {
		checkPageRows(t, n, map[string]string{"keys": key, "writers": key, "caches": key, "leases": sibling})
	})

	run("cache", "remove", key)
	run("writers", "--remove", "--prefix", key)
	e2e.MustPsql(t, n.URL(), "SET ROLE bob; SELECT raftable('"+key+"', NULL)")
}

// checkPageRows checks that tables of the status page, which are given by their IDs, show a text without breaking the
// layout.
func checkPageRows(t *testing.T, n *group.Node, texts map[string]string) {
	program, err := browser.Program()
	need.Installed(t, err)
	p, err := browser.Open(t.Context(), program, "http://"+n.Admin+"/")
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = p.Close() }()

	for id, want := range texts {
		poll.For(t, "the page shows the text among the "+id, func() error {
			if got, err := p.Text("document.getElementById('" + id + "')?.innerText"); !strings.Contains(got, want) {
				return fmt.Errorf("%q, %v", got, err)
			}
			return nil
		})
	}
	checkLayout(t, p)
}
