package stores

import (
	"testing"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/testing/need"
)

// TestKeyv runs the store with Keyv 5 and 6, and with values that the first release has written.
func TestKeyv(t *testing.T) {
	need.CI(t)
	t.Parallel()
	site, released := installNodeStores(t, checkout), installNodeStores(t, firstRelease)
	n := startNodes(t, group.Options{Nodes: 1})[0]
	env := []string{
		"NODE_URLS=" + urlOf("app", n.Listen), "POSTGRES_URL=" + urlOf("app", n.Postgres.Addr()), "RELEASED=" + released,
	}
	t.Log(run(t, site, env, "node", "keyv-versions.mjs"))
}
