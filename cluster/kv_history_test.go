package cluster

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"
)

// TestTransactionLargerThanHistory removes more keys in one transaction than the history of changes can hold. The
// history must then drop the whole transaction instead of keeping a part. The member must also be able to restart from
// a snapshot of that state.
func TestTransactionLargerThanHistory(t *testing.T) {
	t.Parallel()
	const lease = 7
	for name, remove := range map[string]func(*testing.T, *KV){
		"a range is deleted": func(t *testing.T, kv *KV) {
			commit(t, kv, Txn{Then: []Operation{Delete([]byte("job/"), []byte("job0"))}})
		},
		"a lease expires": func(*testing.T, *KV) { time.Sleep(10 * time.Second) },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			onlySimulated(t, func(t *testing.T, _ *simulation) {
				// This memory limit leaves 256 KiB for the history of changes.
				g := startGroup(t, 1, func(c *Config) { c.Memory = 40 << 20 })
				n := g.nodes[1]
				if _, _, err := n.KV().Grant(patient(t), lease, 5*time.Second); err != nil {
					t.Fatal(err)
				}
				for i := range 40 {
					commit(t, n.KV(), Txn{
						Then: []Operation{Put(fmt.Appendf(nil, "job/%09000d", i), []byte("v"), lease, false, false)},
					})
				}

				remove(t, n.KV())
				removed := n.KV().Revision()
				putKV(t, n.KV(), "leader", "db1")
				if _, first, _, err := n.KV().Changes(removed); !errors.Is(err, ErrCompacted) || first != removed+1 {
					t.Errorf("the history begins at %d (%v), want ErrCompacted and %d, after the removal", first, err, removed+1)
				}

				n.beginSnapshot()
				poll(t, "a snapshot", func() error {
					if path, _ := n.raft.SnapshotFile(); path == "" {
						return errors.New("there is none")
					}
					return nil
				})

				g.stopAll()
				g.startAll()
				found, _, err := g.nodes[1].KV().Range([]byte("a"), []byte("z"), 0)
				if err != nil || text(found) != "leader=db1/1 " {
					t.Errorf("the keys after the restart: got %s, %v; want only leader=db1/1", text(found), err)
				}
			})
		})
	}
}

// TestFollowPastCompaction checks that a compaction immediately rejects reads of earlier revisions, but does not
// interrupt a client that follows the changes.
func TestFollowPastCompaction(t *testing.T) {
	t.Parallel()
	onlySimulated(t, func(t *testing.T, _ *simulation) {
		kv := startSingle(t, nil).nodes[1].KV()
		putKV(t, kv, "k", "1")
		from := kv.Revision()
		putKV(t, kv, "k", "2")
		putKV(t, kv, "k", "3")
		must(t, "compacting", func(ctx context.Context) error { return kv.Compact(ctx, from+2) })

		_, _, rangeErr := kv.Range([]byte("k"), nil, from)
		_, first, _, err := kv.Changes(from)
		if !errors.Is(err, ErrCompacted) || !errors.Is(rangeErr, ErrCompacted) || first != from+2 {
			t.Errorf("Changes: got %d, %v; Range: got %v; want %d, and ErrCompacted twice", first, err, rangeErr, from+2)
		}

		time.Sleep(compactedGrace - time.Millisecond)
		if events, _, _, err := kv.Follow(from); len(events) != 3 || err != nil {
			t.Errorf("Follow within the grace period: got %d events, %v; want 3", len(events), err)
		}

		time.Sleep(2 * compactedGrace)
		if _, _, _, err := kv.Follow(from); !errors.Is(err, ErrCompacted) {
			t.Errorf("Follow after the grace period: got %v, want ErrCompacted", err)
		}
	})
}
