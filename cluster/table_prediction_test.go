package cluster

import (
	"testing"
	"time"

	"github.com/raftproxy/raftproxy/internal/change"
)

// TestRefusedChangeLeavesNoCondition checks that the changes before a refused change do not depend on its key.
func TestRefusedChangeLeavesNoCondition(t *testing.T) {
	t.Parallel()
	onlySimulated(t, func(t *testing.T, _ *simulation) {
		n := startGroup(t, 1, nil).nodes[1]
		mustSet(t, n, "permanent", "v")

		some, p, err := n.predict([]change.Change{
			{Key: []byte("a"), Value: []byte("v")},
			{Key: []byte("b"), Value: []byte("v")},
			{Kind: change.Lease, Key: []byte("permanent"), Value: []byte("v"), TTL: time.Hour},
		})
		if err != nil || len(some) != 2 {
			t.Fatalf("predicted %d changes with the error %v, want the two sets", len(some), err)
		}
		if len(p.If) != 0 {
			t.Errorf("the two sets have the conditions %+v, want none", p.If)
		}
	})
}
