package cluster

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/raftproxy/raftproxy/cluster/internal/command"
	"github.com/raftproxy/raftproxy/cluster/internal/state"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/shm"
)

func TestCompareAndSet(t *testing.T) {
	t.Parallel()
	simulate(t, testCompareAndSet)
}

func testCompareAndSet(t *testing.T) {
	n := startSingle(t, nil).nodes[1]
	for i, c := range []struct {
		expected, value []byte
		set             bool
		after           string
	}{
		{nil, []byte("a"), true, "a"}, {nil, []byte("b"), false, "a"}, {[]byte("b"), []byte("c"), false, "a"},
		{[]byte("a"), []byte("c"), true, "c"},
		{[]byte("a"), nil, false, "c"}, {[]byte("c"), nil, true, ""}, {[]byte{}, []byte("x"), false, ""},
		{nil, nil, true, ""}, {nil, []byte{}, true, ""}, {[]byte{}, []byte("y"), true, "y"},
	} {
		if set, err := n.CompareAndSet(patient(t), []byte("k"), c.expected, c.value); err != nil || set != c.set {
			t.Errorf("swap %d: got %v, %v; want %v, nil", i, set, err, c.set)
		}
		if got, _, _ := n.Get(nil, []byte("k")); string(got) != c.after {
			t.Errorf("after swap %d, the value is %q; want %q", i, got, c.after)
		}
	}

	_, err := n.CompareAndSet(patient(t), []byte("k"), nil, bytes.Repeat([]byte{'v'}, int(DefaultMaxValueSize)+1))
	wantCode(t, err, CodeValueTooLarge)

	// An expected value that exceeds HardMaxValueSize must not get into the log, where it would halt all members.
	set, err := n.CompareAndSet(patient(t), []byte("k"), make([]byte, HardMaxValueSize+1), []byte("v"))
	if err != nil || set {
		t.Errorf("a swap with an oversized expected value: got %v, %v; want false, nil", set, err)
	}

	_, refused := n.proposer.transact(patient(t), command.SpaceTable,
		&command.Txn{Then: []command.Operation{{Op: command.OpCount + 1}}})
	if refused == nil || n.fsm.Fault() != nil {
		t.Errorf("an unknown operation: got %v and the fault %v; want a refusal and no fault", refused, n.fsm.Fault())
	}
}

func TestLease(t *testing.T) {
	t.Parallel()
	simulate(t, testLease)
}

func testLease(t *testing.T) {
	g := startSingle(t, nil)
	n := g.nodes[1]
	key := []byte("leader")
	lease := func(value string, token uint64) uint64 {
		t.Helper()
		v := []byte(value)
		if value == "" {
			v = nil
		}
		held, err := n.Lease(patient(t), key, v, MinLease, token)
		if err != nil {
			t.Fatal(err)
		}
		return held
	}

	first := lease("a", 0)
	if first < uint64(time.Date(2026, 1, 1, 0, 0, 0, 0, time.UTC).UnixMicro()) || lease("b", 0) != 0 ||
		lease("b", first+1) != 0 {
		t.Fatalf("the token is %d, or another client gets the lease, too", first)
	}

	// The holder can renew the lease, also after a set by another client.
	revision := n.Revision()
	if lease("a", first) != first || n.Revision() != revision {
		t.Error("a renewal fails or changes the revision")
	}
	if lease("a2", first) != first {
		t.Error("a renewal with another value fails")
	}
	wantValue(t, n, "leader", "a2")
	mustChange(t, n, expiringSwap("leader", "a2", "swapped by others", 0))
	if lease("a", first) != first {
		t.Error("a compare-and-swap has ended the lease")
	}

	if lease("", first+1) != 0 || lease("", first) != first {
		t.Error("the lease must be released by its own token, and by no other")
	}
	if _, found, _ := n.Get(nil, key); found {
		t.Error("the key is still there after the release")
	}

	second := lease("b", 0)
	if second <= first || lease("a", first) != 0 {
		t.Errorf("the next lease has token %d; want it above %d, and that token invalid", second, first)
	}
	if err := n.Delete(patient(t), key); err != nil || lease("b", second) != 0 {
		t.Errorf("a delete leaves the lease: %v", err)
	}

	mustSet(t, n, "leader", "no lease")
	_, err := n.Lease(patient(t), key, []byte("c"), MinLease, 0)
	wantCode(t, err, CodeNoLease)
	for _, ttl := range []time.Duration{0, -1, MinLease - 1, MaxLease + 1} {
		_, err := n.Lease(patient(t), key, []byte("c"), ttl, 0)
		wantCode(t, err, CodeInvalidValue)
	}

	// A lease expires by itself, even if all members are restarted meanwhile.
	key = []byte("goes")
	began := time.Now()
	token := lease("x", 0)
	g.stopAll()
	g.startAll()
	n = g.nodes[1]
	if got := n.fsm.Lease(command.SpaceTable, token); got == nil || len(got.Keys) != 1 {
		t.Errorf("after a restart, the lease is %+v; want it with one key", got)
	}

	poll(t, "the lease has expired", func() error {
		if _, found, err := n.Get(nil, key); found || err != nil {
			return fmt.Errorf("found: %v, error: %v", found, err)
		}
		return nil
	})
	if took := time.Since(began); took < MinLease {
		t.Errorf("the lease has expired after %v, want at least %v", took, MinLease)
	}
	if left := len(n.fsm.Leases(command.SpaceTable)); left != 0 {
		t.Errorf("%d leases are left, want none", left)
	}
}

// TestLeasesExpireWithFaultyLeader checks that leases expire even if the leader cannot apply anything, or has no
// disk space for sets.
func TestLeasesExpireWithFaultyLeader(t *testing.T) {
	t.Parallel()
	simulate(t, testLeasesExpireWithFaultyLeader)
}

func testLeasesExpireWithFaultyLeader(t *testing.T) {
	var free atomic.Uint64
	free.Store(1 << 40)
	g := startGroup(t, 3, func(c *Config) { c.test.freeSpace = free.Load })
	leader := g.nodes[g.leader()]
	other := g.nodes[nextMember(leader.cfg.Number)]

	lease := func(key string) {
		t.Helper()
		if held, err := other.Lease(patient(t), []byte(key), []byte("x"), MinLease, 0); err != nil || held == 0 {
			t.Fatalf("leasing %s: got %d, %v; want a token", key, held, err)
		}
	}
	ends := func(key string) {
		t.Helper()
		poll(t, "the lease expires", func() error {
			if _, found, err := other.Get(nil, []byte(key)); found || err != nil {
				return fmt.Errorf("found: %v, error: %v", found, err)
			}
			return nil
		})
	}

	lease("a")
	free.Store(freeForSets - 1)
	ends("a")
	free.Store(1 << 40)
	poll(t, "there is room", func() error {
		for id, n := range g.nodes {
			if free := n.space.now(); free < freeForSets {
				return fmt.Errorf("member %d has %d bytes", id, free)
			}
		}
		return nil
	})

	if !leader.raft.Leads() {
		t.Fatal("the leader has changed")
	}
	// Halt the leader's state machine, so that the leader never applies the next lease.
	leader.fsm.Halt(errors.New("for a test"))
	if leader.KV().HasLeader() {
		t.Error("a halted member claims to have a leader")
	}
	lease("b")
	ends("b")
}

// TestConcurrentLeases runs clients that acquire, renew and release leases of a few keys through all members, while
// leaders are stopped and started again. No client may get a lease before the previous one has expired or was
// released, and tokens must grow.
func TestConcurrentLeases(t *testing.T) {
	need.CIWithRace(t)
	t.Parallel()
	simulate(t, testConcurrentLeases)
}

func testConcurrentLeases(t *testing.T) {
	g := startGroup(t, 3, func(c *Config) {
		c.SnapshotEntries, c.CompactionOverhead = 200, 20
		c.test.proposeMore = 1
	})
	c := startClients(t, g, need.Seed(t), 4)

	type hold struct {
		key                string
		token              uint64
		acquired, released time.Time // when the first call returned, and when the call that released the lease began
		renewed            time.Time // when the last successful call began
	}
	var mu sync.Mutex
	var holds []*hold

	for i := range 6 {
		rnd := rand.New(rand.NewPCG(uint64(i), need.Seed(t)))
		c.wg.Go(func() {
			mine := map[string]*hold{}
			for c.ctx.Err() == nil {
				key := fmt.Sprint("lease", rnd.IntN(2))
				n := c.pick(rnd)
				h := mine[key]
				token := uint64(0)
				value := []byte("same for all")
				if h != nil && rnd.IntN(20) == 0 {
					value = nil
					if h.released.IsZero() { // keep the time of the first release, which may have taken effect
						h.released = time.Now()
					}
				}
				if h != nil {
					token = h.token
				}

				began := time.Now()
				ctx, cancel := context.WithTimeout(context.Background(), 2*time.Second)
				held, err := n.Lease(ctx, []byte(key), value, MinLease, token)
				cancel()
				switch {
				case err != nil: // the call may have taken effect
				case held == 0 || value == nil:
					delete(mine, key)
				case h == nil:
					h = &hold{key: key, token: held, acquired: time.Now(), renewed: began}
					mine[key] = h
					mu.Lock()
					holds = append(holds, h)
					mu.Unlock()
				default:
					h.renewed = began
				}

				if h != nil && rnd.IntN(30) == 0 {
					delete(mine, key) // as if the client had died
				}
				time.Sleep(time.Duration(rnd.IntN(100)) * time.Millisecond)
			}
		})
	}

	for range 4 {
		bounceLeaderAfter(t, g, &c.mu, 150)
		time.Sleep(MinLease)
	}
	poll(t, "there are enough leases for a meaningful test", func() error {
		mu.Lock()
		defer mu.Unlock()
		if len(holds) < 5 {
			return fmt.Errorf("%d leases", len(holds))
		}
		return nil
	})

	checkHistory(t, c.end())
	g.agree()

	slices.SortFunc(holds, func(a, b *hold) int { return int(a.token) - int(b.token) })
	last := map[string]*hold{}
	for _, h := range holds {
		if before := last[h.key]; before != nil {
			free := before.renewed.Add(MinLease)
			if !before.released.IsZero() && before.released.Before(free) {
				free = before.released
			}
			if h.token == before.token || h.acquired.Before(free) {
				t.Errorf("%s: token %d was granted %v before the lease with token %d ended",
					h.key, h.token, free.Sub(h.acquired), before.token)
			}
		}
		last[h.key] = h
	}
	t.Logf("%d leases", len(holds))
}

// TestRestoreKeepsAll checks that a group that is restored from a backup has everything that the old group had, except
// its locks. The new group must not reuse any revision of the old group.
func TestRestoreKeepsAll(t *testing.T) {
	t.Parallel()
	simulate(t, testRestoreKeepsAll)
}

func testRestoreKeepsAll(t *testing.T) {
	g := startSingle(t, nil)
	n := g.nodes[1]
	ctx := patient(t)
	mustSet(t, n, "k", "v")
	token, err := n.Lease(ctx, []byte("leader"), []byte("a"), MaxLease, 0)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := lockOne(ctx, n, 1, "lock", "somebody", true, func() {}); err != nil {
		t.Fatal(err)
	}

	tx := command.Txn{
		Then: []command.Operation{{
			Op: command.OpGrant, Space: command.SpaceBytes, Lease: 7, Number: uint64(MaxLease.Milliseconds()),
			Options: command.StaysEmpty,
		}},
	}
	for i := range 5 {
		tx.Then = append(tx.Then, command.Operation{
			Op: command.OpSet, Space: command.SpaceBytes, Key: fmt.Append(nil, "b", i), Value: make([]byte, i*300),
			Lease: uint64(7 * (i % 2)),
		})
	}
	if _, err := n.proposer.transact(ctx, command.SpaceBytes, &tx); err != nil {
		t.Fatal(err)
	}

	var backup bytes.Buffer
	if err := n.Backup(ctx, &backup); err != nil {
		t.Fatal(err)
	}
	revision := n.Revision()
	entry := entryOf(t, n, "k")
	records := allKeys(n, command.SpaceBytes)
	g.stopAll()

	cfg := g.configs[1]
	cfg.DataDir = tempDir(t) + "/restored"
	cfg.ShmPath += "-restored"
	g.configs[1] = cfg
	if _, err := Restore(cfg, "backup", func() io.Reader { return bytes.NewReader(backup.Bytes()) }); err != nil {
		t.Fatal(err)
	}
	g.startAll()
	g.agree()
	n = g.nodes[1]

	if got := entryOf(t, n, "k"); got.Changed != entry.Changed || got.Revision <= revision {
		t.Errorf("the restored entry is %+v; want the change time of %+v, and a later revision", got, entry)
	}
	if held, err := n.Lease(patient(t), []byte("leader"), []byte("a"), MaxLease, token); err != nil || held != token {
		t.Errorf("renewing the lease %d: got %d, %v; want the same token", token, held, err)
	}

	after := allKeys(n, command.SpaceBytes)
	for i, r := range after {
		if old := records[i]; !bytes.Equal(r.Key(), old.Key()) || !bytes.Equal(r.Value(), old.Value()) ||
			r.Lease() != old.Lease() || state.ChangeTime(r) != state.ChangeTime(old) || r.ModRevision() <= old.ModRevision() {
			t.Errorf("the restored key is %+v; want %+v with a later revision", r, old)
		}
	}
	if l := n.fsm.Lease(command.SpaceBytes, 7); len(after) != 5 || l == nil || len(allKeys(n, command.SpaceLocks)) != 0 {
		t.Errorf("the KV has %d keys and the lease %+v; want 5 keys, the lease, and no locks", len(after), l)
	}

	_, err = n.kv.Commit(patient(t), Txn{Then: []Operation{Delete([]byte("b"), []byte("c"))}})
	if err != nil || n.fsm.Lease(command.SpaceBytes, 7) == nil {
		t.Errorf("the lease has ended with its last key: %v", err)
	}
}

func entryOf(t *testing.T, n *Node, key string) shm.Entry {
	t.Helper()
	p, err := n.reader.Picture()
	if err != nil {
		t.Fatal(err)
	}
	e, _ := p.Entry([]byte(key))
	return e
}
