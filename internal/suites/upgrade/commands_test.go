package upgrade

import (
	"testing"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/testing/e2e"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/program"
)

// TestCommandsWithRelease runs the commands that list the leases of a prefix against a node of the last release.
func TestCommandsWithRelease(t *testing.T) {
	need.CI(t)
	t.Parallel()
	old := program.Earlier(t, earlierVersions(t, "release")[0])
	n := e2e.NewGroup(t, group.Options{Nodes: 1, Binary: old}).Nodes()[0]
	env := []string{"RAFTPROXY_ADMIN=" + n.Admin}
	e2e.MustPsql(t, n.URL(), "SELECT raftable_lease('flag/a', 'on', '1h'), raftable_lease('other', 'x', '1h')")

	e2e.Run(t, env, "export", "--prefix", "flag/").Check(t, 0, `{"key":"flag/a","\u0076alue":"on"}`+"\n", "")
}
