package proxy

import (
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/testing/wiretest"
)

// TestQueryInPipeline sends simple queries and function calls in the middle of pipelines. Since PostgreSQL
// 18, the implicit transaction continues after them, so the proxy must forward the Sync.
func TestQueryInPipeline(t *testing.T) {
	t.Parallel()
	plain, behind := pgtest.New(t, pgtest.Options{}), pgtest.New(t, pgtest.Options{})
	_, addr := startProxy(t, Config{Upstream: behind.Addr(), Table: wiretest.NewTable()})
	dialWire(t, plain.Addr()).ask(oracle)

	for _, middle := range []string{
		`> query "SELECT 3"`,
		`> function 177 p=1 r=1 "\x00\x00\x00\x01" "\x00\x00\x00\x02"`,
		`> query "SELECT 1/0"`,
	} {
		s := &script{lines: []string{
			`> query "CREATE TEMP TABLE t (a int)"`, `> parse "s" "SELECT raftable('a')"`, "> sync", "> wait",
			`> parse "" "INSERT INTO t VALUES (1)"`, `> bind "" ""`, `> execute ""`, middle, "> sync", "> wait",
		}}
		want := play(t, wireTarget{addr: plain.Addr()}, nil, s)
		if diff := cmp.Diff(want, play(t, wireTarget{addr: addr}, nil, s)); diff != "" {
			t.Errorf("%s: the proxy responds differently (-postgres +proxy):\n%s", middle, diff)
		}
	}
}
