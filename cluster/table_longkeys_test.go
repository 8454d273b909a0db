package cluster

import (
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/raftproxy/raftproxy/cluster/internal/command"
	"github.com/raftproxy/raftproxy/internal/change"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/shm"
)

// longestKeys returns n expiring values whose keys have the maximum length. After the prefix, each character takes four
// bytes.
func longestKeys(prefix string, n int, ttl time.Duration) (all []change.Change) {
	start := prefix + strings.Repeat("🔑", change.MaxKeyLength-len(prefix)-1)
	for i := range n {
		all = append(all, change.Change{Key: fmt.Appendf(nil, "%s%c", start, 0x10000+i), Value: []byte("v"), TTL: ttl})
	}
	return all
}

// TestLongestKeysFitReserve checks that one command of an expiry or an eviction deletes only as many of the longest
// keys as fit into the reserve of shared memory.
func TestLongestKeysFitReserve(t *testing.T) {
	need.CI(t)
	t.Parallel()
	onlySimulated(t, func(t *testing.T, s *simulation) {
		var largest atomic.Uint64
		n := startSingle(t, func(c *Config) {
			c.Quota = 16 << 20
			c.test.applied = func(b []byte) {
				var c command.Command
				if c.Decode(b) == nil && len(c.Txn.Then) > 0 && c.Txn.Then[0].Op == command.OpRevoke {
					largest.Store(max(largest.Load(), uint64(len(c.Txn.Then))))
				}
			}
		}).nodes[1]
		check := func(what string) {
			t.Helper()
			if keys := largest.Swap(0); keys == 0 || shm.Cost(keys, keys*4*change.MaxKeyLength) > shmReserve {
				t.Errorf("a command of the %s has deleted %d keys, want some that fit into the reserve", what, keys)
			}
		}

		expiring := longestKeys("rate/", 1000, 5*time.Second)
		mustChangeAll(t, n, expiring)
		s.pass(10 * time.Second)
		check("expiry")
		if left := n.fsm.ExpiringValues(); left > 0 {
			t.Errorf("%d expired values are left", left)
		}

		cached := longestKeys("cache/", 6000, time.Hour)
		mustChangeAll(t, n, cached)
		mustAddCache(t, n, "cache/")
		s.pass(10 * time.Second)
		check("eviction")
		if status := n.Status(); 100*status.Usage > evictUntil*status.Quota {
			t.Errorf("after the eviction, %d of %d bytes are used", status.Usage, status.Quota)
		}
	})
}

// TestLongestKeysObeyMemory floods a node that has little memory with expiring values whose size is almost all in their
// keys. The node must refuse them in time, and still accept a permanent key and deletions.
func TestLongestKeysObeyMemory(t *testing.T) {
	t.Parallel()
	onlySimulated(t, func(t *testing.T, s *simulation) {
		const available = 8 << 20
		g := startSingle(t, func(c *Config) { c.Memory = processOverhead + 4*available })
		n := g.nodes[1]
		s.pass(time.Second) // let the member measure its shared memory
		flood(t, g, 1, CodeNoMemory, func(prefix string) []change.Change { return longestKeys(prefix, 100, time.Hour) })

		// The key of an expiring value is both in shared memory and on the heap.
		if used := 2 * n.Bytes(); used < available/2 || used > available {
			t.Errorf("the keys take %d bytes, want 50 to 100%% of %d", used, available)
		}

		deletions := longestKeys("rate/0/0/", 100, 0)
		for i := range deletions {
			deletions[i].Value = nil
		}
		mustChangeAll(t, n, slices.Concat(longestKeys("flag/", 1, 0), deletions))
		if left := existing(n, deletions); left > 0 {
			t.Errorf("%d deleted keys are left", left)
		}
	})
}
