package docs

import (
	"os"
	"strings"
	"testing"

	"github.com/raftproxy/raftproxy/cluster"
	"github.com/raftproxy/raftproxy/internal/testing/e2e"
	"github.com/raftproxy/raftproxy/internal/testing/program"
)

// prepareGoingBack prepares the test of a downgrade. It builds the last release, and sets keys that need
// feature version 8.
func prepareGoingBack(t *testing.T, r *site) {
	commit, err := os.ReadFile("../upgrade/testdata/release")
	if err != nil {
		t.Fatal(err)
	}
	r.earlier = program.Earlier(t, strings.TrimSpace(string(commit)))

	e2e.MustPsql(t, r.nodes[0].URL(), "SELECT raftable_expiring('session', 'ann', '1 day'), raftable_add('hits', 7)")
}

// wantRelease checks that all nodes run the last release, accept writes, and have kept the keys with their expiry.
func wantRelease(t *testing.T, r *site) {
	for _, n := range r.nodes {
		e2e.WaitForOutput(t, n.URL(), "SELECT raftable('k') || raftable('session') || raftable('hits')", "vann7")
		e2e.WaitForOutput(t, n.URL(), "SELECT raftable('k', 'v')", "")

		var list cluster.LockList
		err := n.Client().Locks(t.Context(), false, &list)
		if err != nil || len(list.Leases) != 1 || list.Leases[0].TTLSeconds != 86400 || n.Binary != r.earlier {
			t.Errorf("node %d runs %s, and has the leases %+v (%v); want the release and one session",
				n.ID, n.Binary, list.Leases, err)
		}
	}
	e2e.WantSameTable(t, r.group)
}
