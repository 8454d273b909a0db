package cluster

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/raftproxy/raftproxy/cluster/internal/command"
	"github.com/raftproxy/raftproxy/internal/change"
	"github.com/raftproxy/raftproxy/internal/holder"
	"github.com/raftproxy/raftproxy/internal/sqlstate"
	"github.com/raftproxy/raftproxy/internal/testing/need"
)

// randomChange returns a random change of one of a few keys. The tokens map has the latest lease token of each key,
// which the change often uses.
func randomChange(rnd *rand.Rand, tokens map[string]uint64) change.Change {
	value := func() []byte {
		if rnd.IntN(5) == 0 {
			return nil
		}
		return []byte(strings.Repeat("v", 100*(rnd.IntN(8)/6)*rnd.IntN(3)))
	}

	c := change.Change{Kind: change.Kind(rnd.IntN(3)), Key: fmt.Append(nil, "k", rnd.IntN(4)), Value: value()}
	// Most changes are swaps or leases on a separate set of keys. No plain set writes those keys, so they stay
	// available for leases.
	if rnd.IntN(10) > 0 {
		c.Kind = change.Kind(1 + rnd.IntN(2))
		c.Key = fmt.Append(nil, "l", rnd.IntN(6))
	}

	switch rnd.IntN(12) {
	case 0, 1:
		return change.Change{
			Kind:   change.Add,
			Key:    fmt.Append(nil, "n", rnd.IntN(2)),
			Amount: rnd.Int64N(1<<62) >> rnd.IntN(3),
			TTL:    time.Duration(rnd.IntN(2)) * time.Hour,
		}
	case 2:
		counter := change.Pair{
			Key:   fmt.Append(nil, "n", rnd.IntN(2)),
			Value: [][]byte{nil, nil, nil, []byte("7"), []byte("x")}[rnd.IntN(5)],
		}
		if rnd.IntN(2) == 0 {
			return change.Change{Key: counter.Key, Value: counter.Value}
		}
		return swapAll([]change.Pair{{Key: c.Key, Value: value()}}[:rnd.IntN(2)],
			[]change.Pair{counter, {Key: []byte("k0"), Value: value()}})
	case 3: // make the change target a counter's key
		c.Key = fmt.Append(nil, "n", rnd.IntN(2))
		c.Value = []byte("7")
	}

	// Make a few of the changes invalid.
	switch rnd.IntN(200) {
	case 0:
		c.Key = []byte("too long a key")
	case 1:
		c.Value = []byte("v\x00")
	case 2:
		c.Value = []byte(strings.Repeat("v", 301))
	}

	if expires := rnd.IntN(4) == 0; expires {
		c.TTL = time.Duration(2+rnd.IntN(3)) * time.Hour
	}
	switch c.Kind {
	case change.CompareAndSet:
		c.Expected = value()
		if c.Expected == nil && c.Key[0] == 'l' {
			c.Expected = []byte{}
		}
	case change.Lease:
		c.TTL = time.Hour + time.Duration(rnd.IntN(3))*time.Minute
		if rnd.IntN(300) == 0 {
			c.TTL = time.Second
		}
		if rnd.IntN(3) > 0 {
			c.Token = tokens[string(c.Key)]
		}
	}
	return c
}

// TestChangeAllEqualsSingleChanges applies the same random changes to two groups: in batches to the first, and one by
// one to the second. Results, errors, revisions, tokens and leases must be equal.
func TestChangeAllEqualsSingleChanges(t *testing.T) {
	t.Parallel()
	simulate(t, testChangeAllEqualsSingleChanges)
}

func testChangeAllEqualsSingleChanges(t *testing.T) {
	var commands atomic.Int64
	settings := func(c *Config) { c.MaxValueSize, c.Quota, c.MaxKeyLength = 300, 1250, 8 }
	together := startGroup(t, 1, func(c *Config) {
		settings(c)
		c.test.applied = func([]byte) { commands.Add(1) }
	}).nodes[1]
	single := startGroup(t, 1, settings).nodes[1]

	ctx := patient(t)
	base := make(map[*Node]uint64)
	for _, n := range []*Node{together, single} {
		if _, err := lockOne(ctx, n, 7, "lock", "a client", true, func() { t.Error("the lock is lost") }); err != nil {
			t.Fatal(err)
		}
		base[n] = n.Revision()
	}

	code := func(err error) string {
		var e *Error
		if errors.As(err, &e) {
			return e.State + " " + e.Message
		}
		return fmt.Sprint(err)
	}

	rnd := rand.New(rand.NewPCG(need.Seed(t), 1))
	seen := make(map[string]int)
	applied := 0
	// The tokens here and in last are relative to each group's starting revision, which is in base.
	tokens := make(map[string]uint64)
	last := uint64(0)
	unseen := []string{CodeQuota, CodeKeyTooLong, CodeInvalidEncoding, CodeValueTooLarge, CodeInvalidValue, CodeNoLease,
		sqlstate.InvalidTextRepresentation, sqlstate.NumericValueOutOfRange}
	for round := 0; round < 300 || len(unseen) > 0; round++ {
		if round == 3000 {
			t.Fatalf("no change failed with %s", unseen)
		}

		changes := make([]change.Change, 1+rnd.IntN(30))
		for i := range changes {
			changes[i] = randomChange(rnd, tokens)
		}
		in := ctx
		if rnd.IntN(3) == 0 {
			in = holder.With(ctx, 7)
		}

		of := func(n *Node) []change.Change {
			own := slices.Clone(changes)
			for i := range own {
				if own[i].Token != 0 {
					own[i].Token += base[n]
				}
			}
			return own
		}
		relative := func(n *Node, r change.Result) change.Result {
			if r.Token != 0 {
				r.Token -= base[n]
			}
			return r
		}

		got, err := together.ChangeAll(in, of(together))
		for i := range got {
			got[i] = relative(together, got[i])
		}

		var want []change.Result
		var wantErr error
		for _, c := range of(single) {
			r, err := single.ChangeAll(in, []change.Change{c})
			wantErr = err
			if err != nil {
				break
			}
			want = append(want, relative(single, r[0]))
		}

		if !slices.Equal(got, want) || code(err) != code(wantErr) || !maps.Equal(listed(together), listed(single)) ||
			together.Revision()-base[together] != single.Revision()-base[single] {
			for i, c := range changes {
				t.Logf("%d: kind %d, key %s, %d bytes, expected %d, token %d",
					i, c.Kind, c.Key, len(c.Value), len(c.Expected), c.Token)
			}
			t.Fatalf("round %d: results %v, %s\nwant %v, %s", round, got, code(err), want, code(wantErr))
		}

		// Note the new tokens, and the kinds of results that have occurred.
		for i, r := range got {
			if r.Token != 0 && changes[i].Token == 0 {
				if r.Token <= last {
					t.Fatalf("token %d follows %d, want a higher one", r.Token, last)
				}
				last = r.Token
				tokens[string(changes[i].Key)] = r.Token
			}
			seen[fmt.Sprintf("%d %v %v", changes[i].Kind, r.Set || r.Token != 0, changes[i].Token != 0)]++
		}

		applied += len(got)
		if err != nil {
			seen[code(err)[:5]]++
			unseen = slices.DeleteFunc(unseen, func(state string) bool { return seen[state] > 0 })
			wantDetail := fmt.Sprintf("The first %d of %d changes were applied. The others were not.", len(got), len(changes))
			if len(got) > 1 && kindOf(changes) == "change" && err.(*Error).Detail != wantDetail {
				t.Errorf("detail %q, want %q", err.(*Error).Detail, wantDetail)
			}
		}
	}

	a, b := together.fsm.Leases(command.SpaceTable), single.fsm.Leases(command.SpaceTable)
	for _, token := range a {
		l := together.fsm.Lease(command.SpaceTable, token)
		other := single.fsm.Lease(command.SpaceTable, token-base[together]+base[single])
		if other == nil || other.TTL != l.TTL {
			t.Errorf("lease %d is %+v, want %+v", token-base[together], l, other)
		}
	}
	if len(a) != len(b) {
		t.Errorf("%d leases, want %d", len(a), len(b))
	}
	t.Logf("%d changes by %d commands: %v", applied, commands.Load(), seen)
}

// TestBatchCommandCount checks how many Raft commands a batch of changes needs, even if the node's copy of the table
// lags behind.
func TestBatchCommandCount(t *testing.T) {
	t.Parallel()
	simulate(t, testBatchCommandCount)
}

func testBatchCommandCount(t *testing.T) {
	var commands atomic.Int64
	g := startGroup(t, 3, func(c *Config) { c.test.applied = func([]byte) { commands.Add(1) } })
	n := g.nodes[g.follower()]

	changes := make([]change.Change, 2*manyOperations)
	for i := range changes { // each key gets six consecutive changes
		changes[i] = change.Change{Key: fmt.Append(nil, "k", i/6), Value: fmt.Append(nil, i), TTL: time.Hour}
		switch {
		case i%6 == 0:
			changes[i].Kind = change.Lease
		case i%2 == 1:
			changes[i].Kind = change.CompareAndSet
			changes[i].Expected = changes[i-1].Value
		}
	}

	results, err := n.ChangeAll(patient(t), changes)
	if err != nil {
		t.Fatal(describe(err))
	}
	for i, r := range results {
		noLease := i%6 == 0 && r.Token == 0
		notSet := i%2 == 1 && !r.Set
		if noLease || notSet {
			t.Errorf("change %d had no effect: %+v", i, r)
		}
	}
	if got := commands.Load(); got != 2 {
		t.Errorf("%d changes took %d commands, want 2", len(changes), got)
	}
}

// TestConcurrentBatches runs clients that change batches of keys through all members while leaders are stopped. Each
// token must belong to its key, and no token may be issued twice.
func TestConcurrentBatches(t *testing.T) {
	need.CIWithRace(t)
	t.Parallel()
	simulate(t, testConcurrentBatches)
}

func testConcurrentBatches(t *testing.T) {
	g := startGroup(t, 3, func(c *Config) {
		c.SnapshotEntries, c.CompactionOverhead = 200, 20
		c.test.proposeMore = 1
	})
	c := clients{t: t, g: g}
	c.ctx, c.cancel = context.WithCancel(context.Background())
	var mu sync.Mutex
	owners := make(map[uint64]string)
	batches := 0
	failed := 0

	for i := range 5 {
		rnd := rand.New(rand.NewPCG(uint64(i), need.Seed(t)))
		c.wg.Go(func() {
			for round := 0; c.ctx.Err() == nil; round++ {
				n := c.pick(rnd)
				changes := make([]change.Change, 1+rnd.IntN(60))
				for j := range changes { // mostly keys of this client, and some that all clients lease, set and delete
					key := fmt.Sprintf("own/%d/%d/%d", i, round, j)
					changes[j] = (change.Change{Kind: change.Lease, Key: []byte(key), Value: []byte(key), TTL: time.Hour})
					if rnd.IntN(20) == 0 {
						changes[j] = randomChange(rnd, nil)
						changes[j].TTL = time.Hour
						changes[j].Key = fmt.Append(nil, "shared", rnd.IntN(20))
						if changes[j].Value == nil && changes[j].Kind == change.Lease {
							changes[j].Value = []byte{}
						}
					}
				}

				ctx, cancel := context.WithTimeout(context.Background(), 3*time.Second)
				results, err := n.ChangeAll(ctx, changes)
				cancel()

				mu.Lock()
				batches++
				if err != nil {
					failed++
				}
				for j, r := range results {
					if key := string(changes[j].Key); r.Token != 0 {
						if other := owners[r.Token]; other != "" {
							t.Errorf("%s and %s have token %d", key, other, r.Token)
						}
						owners[r.Token] = key
					} else if strings.HasPrefix(key, "own/") {
						t.Errorf("%s is not acquired", key)
					}
				}
				mu.Unlock()
			}
		})
	}

	for range 3 {
		bounceLeaderAfter(t, g, &c.mu, 60)
	}
	c.cancel()
	c.wg.Wait()
	g.agree()

	last := make(map[string]uint64)
	for token, key := range owners {
		if strings.HasPrefix(key, "own/") {
			if got := entryOf(t, g.nodes[1], key).Token; got != token {
				t.Errorf("%s has token %d, its client was told %d", key, got, token)
			}
		}
		last[key] = max(last[key], token)
	}

	t.Logf("%d batches, %d failed, %d leases", batches, failed, len(owners))
	if len(owners) < 100 {
		t.Error("too few leases for a meaningful test")
	}
}

// TestLeasesExpireDuringRenewal renews many leases at once while some of them expire. Each must be renewed or gone.
func TestLeasesExpireDuringRenewal(t *testing.T) {
	t.Parallel()
	simulate(t, testLeasesExpireDuringRenewal)
}

func testLeasesExpireDuringRenewal(t *testing.T) {
	g := startGroup(t, 3, nil)
	n := g.nodes[g.follower()]
	all := make([]change.Change, 3000)
	for i := range all {
		all[i] = change.Change{Kind: change.Lease, Key: fmt.Append(nil, "k", i), Value: []byte("v"), TTL: MinLease}
		if i%10 > 0 { // 90% of the leases do not expire during the test
			all[i].TTL = time.Hour
		}
	}

	acquired, err := n.ChangeAll(patient(t), all)
	if err != nil {
		t.Fatal(describe(err))
	}

	for i := range all {
		all[i].Token = acquired[i].Token
		all[i].TTL = time.Hour
	}
	leases := func() int { return len(n.fsm.Leases(command.SpaceTable)) }
	for leases() == len(all) && t.Context().Err() == nil {
		time.Sleep(time.Millisecond)
	}
	renewed, err := n.ChangeAll(patient(t), all)
	if err != nil {
		t.Fatal(describe(err))
	}

	poll(t, "the others have expired", func() error {
		for _, id := range n.fsm.Leases(command.SpaceTable) {
			if l := n.fsm.Lease(command.SpaceTable, id); l != nil && l.Left <= time.Minute {
				return fmt.Errorf("%d is left", id)
			}
		}
		return nil
	})

	lost := 0
	for i, r := range renewed {
		_, there, _ := n.Get(nil, all[i].Key)
		kept := there && r.Token != 0 && r.Token == all[i].Token
		expired := !there && r.Token == 0 && i%10 == 0
		if !kept && !expired {
			t.Errorf("lease %d of key %d: its renewal returns %d, the key is there: %v", all[i].Token, i, r.Token, there)
		}
		if r.Token == 0 {
			lost++
		}
	}

	t.Logf("%d have expired", lost)
	if lost == 0 {
		t.Error("none has expired")
	}
}
