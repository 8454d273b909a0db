package cluster

import (
	"bytes"
	"context"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/raftproxy/raftproxy/internal/testing/need"
)

// These tests check that slow networks and slow disks make writes slow, but cause no elections.

// slowNetwork limits each member to 100 Mbit/s.
func (s *simulation) slowNetwork() { s.Shape(200*time.Microsecond, 100_000_000/8) }

// keepsLeader returns a function that fails the test if any member has seen an election, or has lost its leader, since
// the call.
func (g *group) keepsLeader() (check func()) {
	g.leader()
	changed := make(map[uint64]<-chan struct{})
	for id, n := range g.nodes {
		changed[id] = n.raft.Leader().Changed()
	}
	return func() {
		g.t.Helper()
		for id, c := range changed {
			select {
			case <-c:
				g.t.Errorf("member %d has lost its leader; the term is %d", id, g.nodes[id].Status().Term)
			default:
			}
		}
	}
}

// smallSets sets a small value through each member, again and again. stop returns the duration of the slowest set.
func (g *group) smallSets() (stop func() time.Duration) {
	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	var mu sync.Mutex
	var slowest time.Duration
	for id, n := range g.nodes {
		wg.Go(func() {
			for ; ctx.Err() == nil; rest(g.t) {
				began := time.Now()
				if err := n.Set(within(g.t, patience), []byte("small"), []byte("v")); err != nil {
					g.t.Errorf("a small set through member %d: %s", id, describe(err))
					return
				}
				mu.Lock()
				slowest = max(slowest, time.Since(began))
				mu.Unlock()
			}
		})
	}
	stop = func() time.Duration {
		cancel()
		wg.Wait()
		return slowest
	}
	g.t.Cleanup(func() { stop() })
	return stop
}

// sent returns the number of bytes that a node has sent to the other members.
func sent(n *Node) (total uint64) {
	for _, m := range n.Status().Members {
		total += m.Traffic.Sent
	}
	return total
}

// TestLargeWrites sets 32 values of 1 MiB at once, at 100 Mbit/s.
func TestLargeWrites(t *testing.T) {
	t.Parallel()
	for name, through := range map[string]func(leader, i uint64) uint64{
		"the leader":  func(leader, _ uint64) uint64 { return leader },
		"a follower":  func(leader, _ uint64) uint64 { return leader%3 + 1 },
		"all members": func(_, i uint64) uint64 { return i%3 + 1 },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			onlySimulated(t, func(t *testing.T, s *simulation) { testLargeWrites(t, s, through) })
		})
	}
}

func testLargeWrites(t *testing.T, s *simulation, through func(leader, i uint64) uint64) {
	const count = 32
	g := startGroup(t, 3, nil)
	s.slowNetwork()
	leader, kept, stop := g.leader(), g.keepsLeader(), g.smallSets()
	value := bytes.Repeat([]byte("x"), int(DefaultMaxValueSize))
	var wg sync.WaitGroup
	for i := range uint64(count) {
		wg.Go(func() {
			if err := g.nodes[through(leader, i)].Set(patient(t), fmt.Append(nil, i), value); err != nil {
				t.Error(describe(err))
			}
		})
	}
	wg.Wait()
	if slowest := stop(); slowest > 3*time.Second { // the leader needs 2 s for the full windows of three members
		t.Errorf("a small set has taken %v", slowest)
	}
	if content := g.agree(); len(content) != count+1 {
		t.Errorf("the table has %d keys", len(content))
	}
	kept()
	if mib := sent(g.nodes[leader]) >> 20; mib > 2*count {
		t.Errorf("the leader has sent %d MiB to two members, so it has sent values again", mib)
	}
}

// TestTooManyLargeWrites lets clients give up on large values much sooner than the network can carry them. The values
// must not pile up in the log, and a set that reports no effect must have none.
func TestTooManyLargeWrites(t *testing.T) {
	t.Parallel()
	onlySimulated(t, func(t *testing.T, s *simulation) {
		g := startGroup(t, 3, nil)
		s.slowNetwork()
		n, kept, stop := g.nodes[g.leader()%3+1], g.keepsLeader(), g.smallSets()
		value := bytes.Repeat([]byte("x"), int(DefaultMaxValueSize))
		var refused sync.Map
		var wg sync.WaitGroup
		for client := range 8 {
			wg.Go(func() {
				for i := range 30 {
					key := fmt.Sprint(client, "/", i)
					err := n.Set(within(t, 100*time.Millisecond), []byte(key), value)
					if e, _ := err.(*Error); e == nil || e.State != CodeUnavailable && e.State != CodeOutcomeUnknown {
						t.Errorf("setting %s: %s", key, describe(err))
					} else if e.State == CodeUnavailable {
						refused.Store(key, true)
					}
				}
			})
		}
		wg.Wait()
		if slowest := stop(); slowest > 1500*time.Millisecond {
			t.Errorf("a small set has taken %v", slowest)
		}
		if err := n.Set(within(t, 2*time.Second), []byte("last"), value); err != nil {
			t.Errorf("after the load: %s", describe(err))
		}
		for key := range g.agree() {
			if _, found := refused.Load(key); found {
				t.Errorf("%s was refused, but is set", key)
			}
		}
		kept()
	})
}

// TestLargestValue sets a value of the maximum size through a follower, at 100 Mbit/s and with disks that need a second
// for it.
func TestLargestValue(t *testing.T) {
	need.Time(t)
	t.Parallel()
	onlySimulated(t, func(t *testing.T, s *simulation) {
		var disks slowDisks
		g := startGroup(t, 3, func(c *Config) {
			c.MaxValueSize = HardMaxValueSize
			disks.attach(c)
		})
		s.slowNetwork()
		disks.setAll(time.Second)
		leader, kept := g.leader(), g.keepsLeader()
		value := bytes.Repeat([]byte("0123456789abcdef"), int(HardMaxValueSize)/16)
		if err := g.nodes[leader%3+1].Set(patient(t), []byte("large"), value); err != nil {
			t.Fatal(describe(err))
		}
		for _, n := range g.nodes {
			if err := n.Barrier(patient(t)); err != nil {
				t.Fatal(describe(err))
			}
			if got, _, _ := n.Get(nil, []byte("large")); !bytes.Equal(got, value) {
				t.Fatalf("got %d bytes, set %d", len(got), len(value))
			}
		}
		kept()
		if total := sent(g.nodes[leader]); total > 3*uint64(len(value)) {
			t.Errorf("the leader has sent %d MiB to two members, so it has sent the value again", total>>20)
		}
	})
}

// slowDisks holds the duration of a sync, by member number.
type slowDisks [4]atomic.Int64

func (d *slowDisks) attach(c *Config) {
	duration := &d[c.Number]
	c.test.raft.Sync = func() { time.Sleep(max(syncTime, time.Duration(duration.Load()))) }
}

func (d *slowDisks) setAll(sync time.Duration) {
	for i := range d {
		d[i].Store(int64(sync))
	}
}

// TestSlowDisks writes for a minute while the disks of all members are slow.
func TestSlowDisks(t *testing.T) {
	t.Parallel()
	for _, sync := range []time.Duration{500 * time.Millisecond, DefaultDiskTimeout - time.Second} {
		t.Run(sync.String(), func(t *testing.T) {
			t.Parallel()
			onlySimulated(t, func(t *testing.T, _ *simulation) {
				var disks slowDisks
				g := startGroup(t, 3, disks.attach)
				kept := g.keepsLeader()
				disks.setAll(sync)
				stop := g.smallSets()
				time.Sleep(time.Minute)
				if slowest := stop(); slowest > 5*sync {
					t.Errorf("a set has taken %v", slowest)
				}
				kept()
			})
		})
	}
}

// TestElectionWithSlowDisks stops the leader of a group whose syncs take a whole election timeout.
func TestElectionWithSlowDisks(t *testing.T) {
	t.Parallel()
	onlySimulated(t, func(t *testing.T, _ *simulation) {
		var disks slowDisks
		g := startGroup(t, 3, disks.attach)
		disks.setAll(electionTimeout)
		g.stop(g.leader())
		stopped := time.Now()
		kept := g.keepsLeader()
		t.Logf("elected after %v, in term %d", time.Since(stopped), g.nodes[g.leader()].Status().Term)
		stop := g.smallSets()
		time.Sleep(10 * time.Second)
		stop()
		kept()
	})
}

// TestDisksTooSlowForElection checks that the status names the cause, and that the setting which it names helps.
func TestDisksTooSlowForElection(t *testing.T) {
	t.Parallel()
	onlySimulated(t, func(t *testing.T, _ *simulation) {
		var disks slowDisks
		g := startGroup(t, 3, disks.attach)
		disks.setAll(3 * electionTimeout)
		g.stop(g.leader())
		time.Sleep(10 * time.Second)
		for id, n := range g.nodes {
			if why := n.Status().ReadyReason; !strings.Contains(why, "slow disks") || !strings.Contains(why, "raft-election-ticks") {
				t.Errorf("member %d reports %q", id, why)
			}
		}
		g.stopAll()
		for id, cfg := range g.configs {
			cfg.ElectionRTT *= 4
			g.configs[id] = cfg
		}
		g.startAll()
		mustSet(t, g.nodes[1], "k", "v")
	})
}

// TestLeaderWithHangingDisk checks that keepalives do not keep a failed leader in office.
func TestLeaderWithHangingDisk(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct{ others, limit time.Duration }{
		"the others are fast": {0, 0},
		"the others are slow": {2 * time.Second, DefaultDiskTimeout},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			onlySimulated(t, func(t *testing.T, _ *simulation) {
				var disks slowDisks
				g := startGroup(t, 3, disks.attach)
				leader := g.leader()
				other := g.nodes[leader%3+1]
				lost := other.raft.Leader().Changed()
				disks.setAll(tc.others)
				disks[leader].Store(int64(20 * time.Second))
				began := time.Now()
				set := make(chan error)
				go func() { set <- other.Set(patient(t), []byte("k"), []byte("v")) }()
				time.Sleep(DefaultRTT) // each member has begun its write
				disks.setAll(0)
				<-lost
				if took := time.Since(began); took < tc.limit || took > tc.limit+2*electionTimeout+3*DefaultRTT {
					t.Errorf("a follower gives up on the leader after %v", took)
				}
				if err := <-set; err != nil || other.Status().Leader == leader {
					t.Errorf("member %d leads: %s", other.Status().Leader, describe(err))
				}
			})
		})
	}
}
