package cluster

import (
	"bytes"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/raftproxy/raftproxy/cluster/internal/state"
	"github.com/raftproxy/raftproxy/internal/change"
	"github.com/raftproxy/raftproxy/shm"
)

// wantVisible checks that gets, a list, and the full listing of the history all find exactly the given keys.
func wantVisible(t *testing.T, n *Node, want string) {
	t.Helper()
	var gets, list, listing []string
	for key := range n.writer.Picture().All() {
		if _, found, _ := n.Get(nil, key); found {
			gets = append(gets, string(key))
		}
	}

	p, err := n.Picture()
	if err != nil {
		t.Fatal(err)
	}
	rows := p.Range("", "")
	for key, _, ok := rows(); ok; key, _, ok = rows() {
		list = append(list, string(key))
	}

	changes, _, err := n.History(nil, nil)
	if err != nil {
		t.Fatal(err)
	}
	for c, ok := changes(); ok; c, ok = changes() {
		listing = append(listing, string(c.Key))
	}
	slices.Sort(listing)

	for read, keys := range map[string][]string{"gets": gets, "the list": list, "the history": listing} {
		if got := strings.Join(keys, " "); got != want {
			t.Errorf("%s: got %q, want %q", read, got, want)
		}
	}
}

// TestIsolatedNodeHidesExpired checks that a node without a quorum hides expiring values one second after their
// deadline, whether it has applied them or loaded them from a snapshot. Other keys and the replicated state remain.
func TestIsolatedNodeHidesExpired(t *testing.T) {
	t.Parallel()
	for name, restarts := range map[string]bool{"applied": false, "loaded": true} {
		t.Run(name, func(t *testing.T) {
			onlySimulated(t, func(t *testing.T, s *simulation) { testHidesExpired(t, s, restarts) })
		})
	}
}

func testHidesExpired(t *testing.T, s *simulation, restarts bool) {
	const ttl = 30 * time.Second
	g := startGroup(t, 3, func(cfg *Config) { cfg.SnapshotEntries, cfg.CompactionOverhead = 10, 2 })
	n := g.nodes[1]
	first := n.Revision()

	sent := time.Now()
	count := change.Change{Kind: change.Add, Key: []byte("count"), Amount: 1, TTL: ttl}
	mustChange(t, n, count)
	mustChange(t, n, change.Change{Kind: change.Lease, Key: []byte("lease"), Value: []byte("me"), TTL: ttl})
	mustChange(t, n, expiringValue("large", strings.Repeat("v", state.LargeValue), ttl))
	for _, key := range []string{"permanent", "renewed", "swapped", "taken"} {
		mustChange(t, n, expiringValue(key, "v", ttl))
	}
	written := time.Now()

	s.pass(5 * time.Second)
	mustChange(t, n, change.Change{Kind: change.Set, Key: []byte("permanent"), Value: []byte("v")})
	mustChange(t, n, expiringValue("renewed", "v", ttl))
	swap := change.Change{Kind: change.CompareAndSet, Key: []byte("swapped"), Expected: []byte("v"), Value: []byte("w")}
	mustChange(t, n, swap)
	// With the token of an expiring value, a lease call turns that value into a lease without writing the key.
	taken, _ := n.writer.Picture().Entry([]byte("taken"))
	mustChange(t, n,
		change.Change{Kind: change.Lease, Key: []byte("taken"), Value: []byte("v"), TTL: ttl, Token: taken.Token})

	if restarts {
		for range 30 { // enough for a snapshot
			mustChange(t, n, count)
		}
		g.restart(1)
		n = g.nodes[1]
		s.pass(time.Second)
	}
	s.isolate(1)

	const all = "count large lease permanent renewed swapped taken"
	time.Sleep(time.Until(sent.Add(ttl + 990*time.Millisecond)))
	wantVisible(t, n, all)
	time.Sleep(time.Until(written.Add(ttl + 1500*time.Millisecond)))
	wantVisible(t, n, "lease permanent renewed taken")
	time.Sleep(ttl)
	wantVisible(t, n, "lease permanent taken")

	var backup bytes.Buffer
	if err := n.fsm.WriteBackup(&backup, t.Context().Err); err != nil {
		t.Fatal(err)
	}
	saved := 0
	if _, err := ReadBackup(&backup, func(shm.Entry) error { saved++; return nil }); err != nil || saved != 7 {
		t.Errorf("the backup has %d keys (%v), want all 7", saved, err)
	}

	if !restarts { // the history reads a large value from the table
		changes, _, err := n.History(&first, []byte("large"))
		if err != nil {
			t.Fatal(err)
		}
		if c, _ := changes(); len(c.Value) != state.LargeValue {
			t.Errorf("the change of the large value has %d bytes, want %d", len(c.Value), state.LargeValue)
		}
	}
}
