package cluster

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"io/fs"
	"math/rand/v2"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/rs/zerolog"

	"github.com/raftproxy/raftproxy/cluster/internal/command"
	"github.com/raftproxy/raftproxy/internal/testing/need"
)

// quotaTime is the duration of TestAtTheQuota. Use -cluster.real -cluster.quota 1h for a thorough test.
var quotaTime = flag.Duration("cluster.quota", 3*time.Second, "how long a group is kept at its quota")

// TestAtTheQuota keeps a group at its quota with many writers, whose keys and values have random sizes. The quota must
// never be exceeded, deletes must succeed, and all members must have the same table.
func TestAtTheQuota(t *testing.T) {
	need.CIWithRace(t)
	t.Parallel()
	simulate(t, testAtTheQuota)
}

func testAtTheQuota(t *testing.T) {
	const quota = 4 << 20
	g := startGroup(t, 3, func(c *Config) {
		c.Quota = quota
		c.SnapshotEntries, c.CompactionOverhead = 2000, 100
	})

	var sets, refused, deletes, most atomic.Int64
	seeds := rand.New(rand.NewPCG(need.Seed(t), 1))
	round := func(limit time.Duration) {
		ctx, cancel := context.WithTimeout(context.Background(), limit)
		defer cancel()
		var wg sync.WaitGroup
		for i := range 12 {
			n := g.nodes[memberInTurn(i)]
			rnd := rand.New(rand.NewPCG(seeds.Uint64(), 1))
			wg.Go(func() {
				for calls := 1; ctx.Err() == nil; calls++ {
					if calls%32 == 0 {
						rest(t)
					}

					key := fmt.Appendf(nil, "%0*d", 1+rnd.IntN(40), rnd.IntN(100_000))
					if rnd.IntN(8) == 0 {
						if err := n.Delete(context.Background(), key); err != nil {
							t.Errorf("a delete: %s", describe(err))
							return
						}
						deletes.Add(1)
						continue
					}

					size := rnd.IntN(100)
					if rnd.IntN(20) == 0 {
						size = rnd.IntN(200_000)
					}
					err := n.Set(context.Background(), key, []byte(strings.Repeat("v", size)))
					var e *Error
					switch {
					case err == nil:
						sets.Add(1)
					case errors.As(err, &e) && e.State == CodeQuota:
						refused.Add(1)
					default:
						t.Errorf("a set: %s", describe(err))
						return
					}

					if used := n.Status().Usage; used > most.Load() {
						most.Store(used)
					}
				}
			})
		}
		wg.Wait()
	}

	for begin := time.Now(); (time.Since(begin) < *quotaTime || refused.Load() == 0) && !t.Failed(); {
		round(min(*quotaTime/2, time.Minute))
		content := len(g.agree())
		g.stopAll()
		g.startAll()
		if got := len(g.agree()); got != content {
			t.Fatalf("%d keys after a restart, %d before", got, content)
		}
	}

	t.Logf("%d sets, %d refused, %d deletes; at most %.3f of the quota",
		sets.Load(), refused.Load(), deletes.Load(), float64(most.Load())/quota)
	if most.Load() > quota || most.Load() < quota*9/10 || refused.Load() == 0 {
		t.Errorf("at most %d bytes were used, and %d sets were refused; want 90 to 100 %% of %d, and some refusals",
			most.Load(), refused.Load(), quota)
	}
}

// TestLimitsApplyToGroup changes limits through one member, and checks that they apply on all, even after a restart
// with a snapshot.
func TestLimitsApplyToGroup(t *testing.T) {
	need.CIWithRace(t)
	t.Parallel()
	simulate(t, testLimitsApplyToGroup)
}

func testLimitsApplyToGroup(t *testing.T) {
	var warned atomic.Int64 // warnings about too little shared memory
	hook := zerolog.HookFunc(func(_ *zerolog.Event, _ zerolog.Level, message string) {
		if strings.Contains(message, "shared memory may be too small") {
			warned.Add(1)
		}
	})
	g := startGroup(t, 3, func(c *Config) {
		c.Quota = int64(c.Number) * 1000
		c.MaxValueSize = int64(c.Number) * 2000
		if c.Number == 3 {
			c.Quota = 1 << 50 // the group must ignore this member's huge quota setting
		}
		c.SnapshotEntries, c.CompactionOverhead = 20, 5
		c.Logger = zerolog.New(io.Discard).Hook(hook)
	})

	value := strings.Repeat("v", 1500)
	wantCode(t, g.nodes[3].Set(patient(t), []byte("k"), []byte(value)), CodeQuota)

	set := func(member uint64, name string, value int64) {
		t.Helper()
		if err := g.nodes[member].SetLimit(patient(t), name, value, false); err != nil {
			t.Fatal(err)
		}
	}

	// Set the quota twice in quick succession, through different members. The second value must apply everywhere, even
	// if the second member has not applied the first value yet.
	for i := range uint64(50) {
		first := memberInTurn(i)
		set(first, LimitQuota, 6000)
		set(nextMember(first), LimitQuota, 5000)
		for id, n := range g.nodes {
			if err := n.Barrier(patient(t)); err != nil || n.Limits().Quota != 5000 {
				t.Fatalf("member %d has a quota of %d (%v), want 5000", id, n.Limits().Quota, err)
			}
		}
	}

	// Until the group sets a maximum value size, each member uses its own setting.
	mustSet(t, g.nodes[2], "k", value)
	for id, n := range g.nodes {
		if got := n.MaxValueSize(); got != int64(id)*2000 {
			t.Errorf("member %d allows %d bytes, want %d", id, got, id*2000)
		}
	}

	set(3, LimitMaxValueSize, 1500)
	g.agree()
	for _, n := range g.nodes {
		wantCode(t, n.Set(patient(t), []byte("k"), []byte(value+"v")), CodeValueTooLarge)
		mustSet(t, n, "k", value)
	}

	for range 60 { // enough writes to trigger a snapshot
		mustSet(t, g.nodes[1], "k", value)
	}
	awaitSnapshot(t, g.nodes[1], g.configs[1])
	g.stopAll()
	if limits, err := g.start(1).NamedLimits(); err == nil {
		t.Errorf("a member that has not found its group reports limits %v", limits)
	}
	g.startAll()
	for id, n := range g.nodes {
		if got, want := n.Limits(), (command.Limits{Quota: 5000, MaxValueSize: 1500}); got != want {
			t.Errorf("member %d has limits %+v, want %+v", id, got, want)
		}
	}

	// Invalid limits are refused. A quota below the usage must be forced.
	for _, bad := range []struct {
		name  string
		value int64
	}{{LimitQuota, 0}, {LimitMaxValueSize, 0}, {LimitMaxValueSize, HardMaxValueSize + 1}, {"shoe size", 47}} {
		if err := g.nodes[1].SetLimit(patient(t), bad.name, bad.value, true); err == nil {
			t.Errorf("%s %d is accepted", bad.name, bad.value)
		}
	}

	used := fmt.Sprintf("%d bytes are in use", g.nodes[1].Status().Usage)
	if err := g.nodes[1].SetLimit(patient(t), LimitQuota, 300, false); err == nil || !strings.Contains(err.Error(), used) {
		t.Errorf("a quota below the usage: got %v, want %q", err, used)
	}
	if err := g.nodes[1].SetLimit(patient(t), LimitQuota, 300, true); err != nil {
		t.Error(err)
	}

	if n := warned.Load(); n > 0 {
		t.Errorf("%d warnings about too little shared memory for 5000 bytes", n)
	}
	set(2, LimitQuota, 1<<50)
	poll(t, "a warning from each member", func() error {
		if n := warned.Load(); n != 3 {
			return fmt.Errorf("%d warnings", n)
		}
		return nil
	})
}

// TestLogIsBounded checks that repeated large values for one key do not fill the disk, and that the member can restart
// afterwards.
func TestLogIsBounded(t *testing.T) {
	need.CI(t)
	t.Parallel()
	simulate(t, testLogIsBounded)
}

func testLogIsBounded(t *testing.T) {
	const limit = 16 << 20
	g := startGroup(t, 1, func(c *Config) { c.SnapshotBytes = limit })
	n := g.nodes[1]
	value := strings.Repeat("v", 1<<20)
	for range 300 {
		mustSet(t, n, "k", value)
	}

	size := func() (size int64) {
		filepath.WalkDir(g.configs[1].DataDir, func(_ string, d fs.DirEntry, err error) error {
			if err == nil && !d.IsDir() {
				if info, err := d.Info(); err == nil {
					size += info.Size()
				}
			}
			return nil
		})
		return size
	}
	poll(t, "a short log", func() error {
		if got := size(); got > 6*limit { // allow slack: the log shrinks only by whole files of 16 MiB
			return fmt.Errorf("%d MiB", got>>20)
		}
		return nil
	})

	g.stop(1)
	g.startAll()
	wantValue(t, g.nodes[1], "k", value)
}
