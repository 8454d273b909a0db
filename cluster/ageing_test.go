package cluster

import (
	"bytes"
	"context"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/raftproxy/raftproxy/internal/change"
	"github.com/raftproxy/raftproxy/internal/history"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/shm"
)

// TestAgeing divides the life of a group into eras. Each era has several days, and ends with a rolling restart. A day
// has a busy and an idle part. The first era is a warm-up that fills the table and all buffers.
const (
	eras       = 3
	daysPerEra = 4
)

// ageingPlan sets the duration and the load of TestAgeing.
type ageingPlan struct {
	busy, idle time.Duration
	logins     int // new web sessions in each busy second
	pageSize   int // size of the web page that is cached in each busy second; 0: no cache
	configure  func(*Config)
}

var (
	smallAgeing = ageingPlan{busy: 4 * time.Minute, idle: 26 * time.Minute, logins: 12, configure: func(c *Config) {
		c.SnapshotEntries = 2000
		c.CompactionOverhead = 100
		c.SnapshotBytes = 4 << 20
		c.Memory = 128 << 20 // this limit bounds the history of changes and the caches
	}}
	// cacheAgeing is a plan that also caches web pages. They fill the table's quota already during the test's warm-up.
	cacheAgeing = ageingPlan{
		busy: 2 * time.Minute, idle: 4 * time.Minute, logins: 2, pageSize: 20_000,
		configure: func(c *Config) {
			smallAgeing.configure(c)
			c.Quota = 4 << 20
		},
	}
	fullAgeing = ageingPlan{busy: time.Hour, idle: 5 * time.Hour, logins: 12, configure: func(*Config) {}}
)

// resources maps the name of each resource to the amount that a group uses.
type resources map[string]int64

// raise sets each amount in the receiver to the higher of its own value and the value in other.
func (f resources) raise(other resources) {
	for name, value := range other {
		f[name] = max(f[name], value)
	}
}

// ageingSlack is the tolerated growth of each resource: one buffer, one file or a few goroutines.
var ageingSlack = resources{
	"heap": 4 << 20, "disk": 3 * 16 << 20, "shared memory": 8 << 20, "mapped files": 2, "descriptors": 3,
	"goroutines": 10, "operations to replay": 1000,
}

// ageing is a group of three with the clients of a web application.
type ageing struct {
	*group
	plan      ageingPlan
	world     *simulation
	random    *rand.Rand
	reader    *shm.Reader // reads the table of member 1, as another program would
	sessions  int         // the number of logins so far
	lease     uint64
	watchers  [4]context.CancelFunc // stops the watcher, by member number
	watched   atomic.Int64          // the number of changes that watchers have received
	snapshots atomic.Int64          // the number of snapshots that member 1 has taken
}

// TestAgeing checks that a group's resource usage stops growing, both between restarts and across them. It does not run
// in parallel, because it measures the whole process. The resources are memory, disk space, mapped files, goroutines
// and the work of a restart. CI uses lower thresholds.
func TestAgeing(t *testing.T) {
	need.CI(t)
	plan := fullAgeing
	if need.BelowNight() {
		plan = smallAgeing
	}
	t.Run("sessions", func(t *testing.T) { testAgeing(t, plan) })
	t.Run("cache", func(t *testing.T) { testAgeing(t, cacheAgeing) })
}

func testAgeing(t *testing.T, plan ageingPlan) {
	onlySimulated(t, func(t *testing.T, s *simulation) {
		a := startAgeing(t, s, plan)
		var days [eras][daysPerEra]resources
		for era := range eras {
			for day := range daysPerEra {
				days[era][day] = a.liveDay()
				t.Logf("era %d, day %d: %d keys, %d snapshots, %v",
					era+1, day+1, a.nodes[1].Status().Keys, a.snapshots.Load(), days[era][day])
			}
			a.restartAll()
		}

		last := days[eras-1]
		expectLevel(t, "within the last era", last[:daysPerEra/2], last[daysPerEra/2:])
		expectLevel(t, "from one era to the next", days[eras-2][:], last[:])
		if plan.pageSize > 0 {
			if caches, _ := a.nodes[1].Caches(); caches[0].Keys < 50 || caches[0].Bytes > a.nodes[1].Limits().Quota {
				t.Errorf("the cache is %+v, want the latest pages", caches)
			}
		}
		if a.snapshots.Load() < 3 || a.watched.Load() < int64(a.sessions) {
			t.Errorf("there were %d snapshots and %d watched changes, want at least 3 and %d",
				a.snapshots.Load(), a.watched.Load(), a.sessions)
		}
	})
}

// expectLevel checks that no resource's peak in the later days is more than 10% above its peak in the earlier days.
func expectLevel(t *testing.T, when string, earlier, later []resources) {
	t.Helper()
	before, after := resources{}, resources{}
	for i := range earlier {
		before.raise(earlier[i])
		after.raise(later[i])
	}
	for name, slack := range ageingSlack {
		if after[name] > before[name]+before[name]/10+slack {
			t.Errorf("%s: the peak grows from %d to %d %s", name, before[name], after[name], when)
		}
	}
}

func startAgeing(t *testing.T, s *simulation, plan ageingPlan) *ageing {
	a := &ageing{plan: plan, world: s, random: rand.New(rand.NewPCG(need.Seed(t), 0))}
	a.group = startGroup(t, 3, func(c *Config) {
		c.RTT = 500 * time.Millisecond // a long tick interval makes the simulation cheaper
		c.Observe = func(what Observed, _ time.Duration) {
			if what == SnapshotSave && c.Number == 1 {
				a.snapshots.Add(1)
			}
		}
		plan.configure(c)
	})
	for _, n := range a.nodes {
		a.watch(n)
	}

	mustSet(t, a.nodes[1], "flag/dark", "0")
	if plan.pageSize > 0 {
		mustAddCache(t, a.nodes[1], "cache/")
	}
	var err error
	a.reader, err = shm.Open(a.configs[1].ShmPath)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = a.reader.Close() })
	return a
}

// watch follows the changes on a member. It replaces the watcher of the member's previous process.
func (a *ageing) watch(n *Node) {
	if stop := a.watchers[n.cfg.Number]; stop != nil {
		stop()
	}
	ctx, cancel := context.WithCancel(a.t.Context())
	a.watchers[n.cfg.Number] = cancel

	feed := n.fsm.Feed()
	go func() {
		for since := feed.Revision(); feed.Changed(ctx, since) == nil; {
			var whole bool
			since, whole = feed.Changes(since, func(*history.Change) bool { return a.watched.Add(1) > 0 })
			if !whole {
				since = feed.Revision()
			}
		}
	}()
}

// liveDay simulates one day, and returns the day's peak usage of each resource.
func (a *ageing) liveDay() resources {
	const samples = 4 // measurements in each part of the day
	peak := resources{}
	for range samples {
		for range a.plan.busy / samples / time.Second {
			a.serveSecond()
		}
		peak.raise(a.measure())
	}

	for range samples {
		a.world.pass(a.plan.idle / samples)
		peak.raise(a.measure())
	}
	return peak
}

// serveSecond serves the requests of one busy second. Web sessions live longer than the idle hours of one day.
func (a *ageing) serveSecond() {
	end := time.Now().Add(time.Second)
	n := a.nodes[memberInTurn(a.random.IntN(3))]
	ttl := (a.plan.busy + a.plan.idle) * 3 / 2
	session := func(id int) []byte { return fmt.Appendf(nil, "session/%032d", id) }
	recent := func() []byte { return session(a.sessions - a.random.IntN(min(a.sessions, 1000))) }
	data := func() []byte { return bytes.Repeat([]byte("x"), 200+a.random.IntN(600)) }

	var logins, requests []change.Change
	for range a.plan.logins {
		a.sessions++
		logins = append(logins, change.Change{Kind: change.CompareAndSet, Key: session(a.sessions), Value: data(), TTL: ttl})
		counter := fmt.Appendf(nil, "rate/%d/%d", time.Now().Unix()/60, a.random.IntN(100))
		requests = append(requests,
			change.Change{Kind: change.Set, Key: recent(), Value: data(), TTL: ttl},
			change.Change{Kind: change.Add, Key: counter, Amount: 1, TTL: time.Minute})
	}
	a.apply(n, logins...)
	a.apply(n, requests...)
	if a.plan.pageSize > 0 { // pages last for a year, so only the eviction limits them
		page := bytes.Repeat([]byte("x"), a.plan.pageSize)
		a.apply(n, change.Change{Kind: change.Set, Key: fmt.Append(nil, "cache/", a.sessions), Value: page, TTL: MaxLease})
	}

	flag := fmt.Append(nil, a.sessions)
	results := a.apply(n,
		change.Change{Kind: change.Lease, Key: []byte("leader"), Value: []byte("web"), TTL: 30 * time.Second, Token: a.lease},
		change.Change{Kind: change.Set, Key: recent()}, // a logout, which deletes the web session
		change.Change{Kind: change.Set, Key: []byte("flag/dark"), Value: flag})
	a.lease = results[0].Token

	a.world.pass(time.Until(end))
	if got, _ := a.reader.Get(nil, []byte("flag/dark")); !bytes.Equal(got, flag) {
		a.t.Fatalf("the reader finds the flag %q, want %q", got, flag)
	}
}

func (a *ageing) apply(n *Node, changes ...change.Change) (results []change.Result) {
	must(a.t, "a request", func(ctx context.Context) (err error) {
		results, err = n.ChangeAll(ctx, changes)
		return err
	})
	return results
}

// restartAll restarts one member after the other.
func (a *ageing) restartAll() {
	for number := uint64(1); number <= 3; number++ {
		a.stop(number)
		a.startAll()
		a.watch(a.nodes[number])
		a.checkReplay(a.nodes[number])
		a.world.pass(10 * time.Second)
	}
	a.agree()
}

// checkReplay returns the number of operations that n would replay at a start, and checks that the size of the table
// bounds that number.
func (a *ageing) checkReplay(n *Node) int64 {
	st := n.Status()
	operations := n.fsm.UnsavedOperations()
	// The limit has some slack, because compactLog only checks the log periodically, and a command may be applied
	// between two of its checks.
	if limit := 2*max(st.Keys+st.Bytes>>10, n.cfg.SnapshotEntries) + valueBatch; operations > limit {
		a.t.Fatalf("a start of member %d replays %d operations for %d keys with %d bytes, want at most %d",
			st.Number, operations, st.Keys, st.Bytes, limit)
	}
	return int64(operations)
}

// measure returns the resources that are in use.
func (a *ageing) measure() resources {
	f := resources{"goroutines": int64(runtime.NumGoroutine())}
	for _, n := range a.nodes {
		f["operations to replay"] = max(f["operations to replay"], a.checkReplay(n))
		f["disk"] += sizeOfFiles(n.cfg.DataDir)
		f["shared memory"] += int64(n.Status().ShmBytes)
	}

	// Collect twice. Shared memory is unmapped by cleanups (see runtime.AddCleanup), and the second collection begins
	// only after the cleanups of the first have been queued.
	runtime.GC()
	runtime.GC()
	var memory runtime.MemStats
	runtime.ReadMemStats(&memory)
	f["heap"] = int64(memory.HeapAlloc)

	maps, err := os.ReadFile("/proc/self/maps")
	if err != nil {
		a.t.Fatal(err)
	}
	f["mapped files"] = int64(strings.Count(string(maps), filepath.Dir(filepath.Dir(a.configs[1].ShmPath))))

	descriptors, err := os.ReadDir("/proc/self/fd")
	if err != nil {
		a.t.Fatal(err)
	}
	f["descriptors"] = int64(len(descriptors))
	return f
}

// sizeOfFiles returns the total size of the files under a directory. It skips files that are deleted meanwhile.
func sizeOfFiles(dir string) (size int64) {
	_ = filepath.WalkDir(dir, func(path string, _ fs.DirEntry, _ error) error {
		if info, err := os.Stat(path); err == nil && info.Mode().IsRegular() {
			size += info.Size()
		}
		return nil
	})
	return size
}
