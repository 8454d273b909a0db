package cluster

import (
	"context"
	"sync/atomic"
	"testing"
)

// TestReadsDoNotKeepLeader runs linearizable reads on a member, so that it hears from its leader all the time. When
// the leader's disk hangs, the member must elect another leader all the same.
func TestReadsDoNotKeepLeader(t *testing.T) {
	t.Parallel()
	simulate(t, testReadsDoNotKeepLeader)
}

func testReadsDoNotKeepLeader(t *testing.T) {
	var full atomic.Uint64
	g := startGroup(t, 3, func(c *Config) {
		number := c.Number
		c.test.freeSpace = func() uint64 {
			if full.Load() == number {
				return freeForLog / 2
			}
			return 1 << 40
		}
	})
	mustSet(t, g.nodes[1], "k", "v")

	leader := g.leader()
	reader := g.nodes[nextMember(leader)]
	reads := make(chan struct{})
	ctx, stop := context.WithCancel(t.Context())
	done := make(chan struct{})
	t.Cleanup(func() { stop(); <-done })
	go func() {
		defer close(done)
		for ctx.Err() == nil {
			if reader.Barrier(ctx) == nil {
				select {
				case reads <- struct{}{}:
				default:
				}
			}
		}
	}()
	<-reads

	full.Store(leader)
	g.nodes[leader].space.check()
	mustSet(t, g.followersOf(leader)[1], "k", "new")
}
