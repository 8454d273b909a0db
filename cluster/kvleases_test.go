package cluster

import (
	"testing"
	"time"
)

// TestOutageIsNoRenewal checks that an outage extends a lease, but that only a client changes its Renewal.
func TestOutageIsNoRenewal(t *testing.T) {
	t.Parallel()
	onlySimulated(t, func(t *testing.T, world *simulation) {
		const id, ttl = 7, 30 * time.Second
		g := startGroup(t, 3, nil)
		kv := g.nodes[1].KV()
		if _, _, err := kv.Grant(patient(t), id, ttl); err != nil {
			t.Fatal(err)
		}
		read := func() *LeaseInfo {
			l, err := kv.LeaseWithoutKeys(patient(t), id)
			if l == nil || err != nil {
				t.Fatalf("the lease is %+v: %v", l, err)
			}
			return l
		}
		granted := read()
		world.Cut(func(from, to string) bool { return from != to })
		time.Sleep(20 * time.Second)
		world.Cut(nil)
		g.awaitReady()
		time.Sleep(time.Second)
		if l := read(); l.Left < ttl/2 || l.Renewal != granted.Renewal {
			t.Errorf("after the outage, the lease is %+v, want more time and the renewal %d", l, granted.Renewal)
		}
		if _, err := kv.Renew(patient(t), id); err != nil {
			t.Fatal(err)
		}
		if l := read(); l.Renewal == granted.Renewal {
			t.Errorf("after a renewal, the lease is still %+v", l)
		}
	})
}
