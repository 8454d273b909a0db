package cluster

import (
	"context"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/raftproxy/raftproxy/cluster/internal/command"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/simnet"
)

// joinLimit is the time in which a new or restarted member with a small table must be ready.
const joinLimit = 5 * time.Second

// steadyReads makes linearizable reads on the members until stop is called. If the members are some milliseconds apart,
// the leader always has a pending read.
func steadyReads(nodes ...*Node) (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	var readers sync.WaitGroup
	for _, n := range nodes {
		for range 4 {
			readers.Go(func() {
				for ; ctx.Err() == nil; sleep(ctx, time.Millisecond+rand.N(5*time.Millisecond)) {
					// Unlike Node.Barrier, this method does not share one request to the leader among concurrent
					// readers.
					_ = n.proposer.barrier(ctx)
				}
			})
		}
	}
	return func() { cancel(); readers.Wait() }
}

// startNewcomer starts a process with a new number and an empty directory.
func (g *group) startNewcomer(s *simulation, number uint64) *Node {
	cfg := g.configs[1]
	cfg.Number = number
	cfg.RaftAddress = freeAddress(g.t)
	cfg.DataDir = fmt.Sprint(cfg.DataDir, "-", number)
	cfg.ShmPath = fmt.Sprint(cfg.ShmPath, "-", number)
	cfg.Members = nil
	cfg.Join = []string{g.configs[1].RaftAddress}
	s.configure(&cfg)

	g.configs[number] = cfg
	return g.start(number)
}

// wantReadySoon checks that a member is ready within joinLimit after begin.
func wantReadySoon(t testing.TB, n *Node, begin time.Time) {
	t.Helper()
	for n.Ready() != nil && time.Since(begin) < joinLimit {
		time.Sleep(DefaultRTT)
	}
	if err := n.Ready(); err != nil || time.Since(begin) > joinLimit {
		t.Fatalf("member %d reports %v after %v, want it ready within %v", n.cfg.Number, err, time.Since(begin), joinLimit)
	}
}

// wantNoLeader checks that a member reports the lack of a leader everywhere, and refuses writes immediately.
func wantNoLeader(t testing.TB, n *Node) {
	t.Helper()
	if st := n.Status(); st.Ready || st.Leader != 0 || !st.NotReady.NoLeader || n.KV().HasLeader() {
		t.Errorf("member %d reports ready %v (%s) and the leader %d, want no leader",
			n.cfg.Number, st.Ready, st.ReadyReason, st.Leader)
	}

	begin := time.Now()
	err := n.Set(within(t, 5*time.Second), []byte("refused"), []byte("v"))
	if e, _ := err.(*Error); e == nil || e.State != CodeUnavailable || !lacksLeader(err) || time.Since(begin) > 0 {
		t.Errorf("a write returns %s after %v, want \"no leader\" immediately", describe(err), time.Since(begin))
	}
}

func TestJoinDuringReads(t *testing.T) {
	t.Parallel()
	onlySimulated(t, func(t *testing.T, s *simulation) {
		s.distances(func(_, _ uint64) time.Duration { return 60 * time.Millisecond })
		g := startGroup(t, 3, nil)
		g.chooseLeader(1, 1)
		defer steadyReads(g.nodes[1], g.nodes[2])()

		for number, learner := range map[uint64]bool{4: false, 5: true} {
			begin := time.Now()
			n := g.startNewcomer(s, number)
			g.add(1, number, learner)
			wantReadySoon(t, n, begin)
		}

		g.stop(5)
		s.pass(time.Second)
		wantReadySoon(t, g.start(5), time.Now())
	})
}

// TestJoinAfterShrinking removes one of two voters while a linearizable read is pending on the leader. Dragonboat never
// completes that read. A new member must still join promptly.
func TestJoinAfterShrinking(t *testing.T) {
	t.Parallel()
	onlySimulated(t, func(t *testing.T, s *simulation) {
		s.distances(func(_, _ uint64) time.Duration { return 60 * time.Millisecond })
		g := startGroup(t, 2, nil)
		g.chooseLeader(1, 1)

		for number := uint64(2); number < 5; number++ {
			stopReads := steadyReads(g.nodes[1])
			g.remove(1, number)
			stopReads()
			g.stop(number)
			s.pass(3 * time.Second)

			begin := time.Now()
			n := g.startNewcomer(s, number+1)
			g.add(1, number+1, false)
			wantReadySoon(t, n, begin)
		}
	})
}

// TestJoinWhileMemberIsDown adds a member through a node that has not heard from member 3 since its restart. The new
// member must not vote before it has caught up, because the quorum would then depend on it.
func TestJoinWhileMemberIsDown(t *testing.T) {
	t.Parallel()
	onlySimulated(t, func(t *testing.T, s *simulation) {
		g := startGroup(t, 3, nil)
		g.stop(3)
		g.stop(1)
		n := g.start(1)
		g.awaitReady()

		g.startNewcomer(s, 4)
		s.pass(2 * time.Second)
		s.isolate(4)
		if err := n.AddMember(within(t, 5*time.Second), 4, false); err != nil {
			t.Fatal(err)
		}
		if m := n.fsm.Members().ByNumber(4); m == nil || m.Role != command.Joining {
			t.Fatalf("got the member %+v, want a joining member", m)
		}
		mustSet(t, n, "k", "v")

		g.startNewcomer(s, 5)
		g.add(1, 5, true)
		if err := n.SetLimit(within(t, 5*time.Second), command.LimitMaxValueSize, 1000, false); err != nil {
			t.Errorf("setting a limit: %v", err)
		}
	})
}

// startWithLearner returns a group of three voters and the learner 4. Member 1 leads.
func startWithLearner(t *testing.T, s *simulation, change func(*Config)) (g *group, learner *Node) {
	g = startGroup(t, 3, change)
	g.chooseLeader(1, 1)
	learner = g.startNewcomer(s, 4)
	g.add(1, 4, true)
	g.awaitReady()
	return g, learner
}

func TestLearnerWithoutLeader(t *testing.T) {
	t.Parallel()
	for _, fault := range []string{"the majority stops", "the learner is cut off"} {
		t.Run(fault, func(t *testing.T) {
			onlySimulated(t, func(t *testing.T, s *simulation) {
				g, learner := startWithLearner(t, s, nil)
				mustSet(t, learner, "flag", "on")

				repair := func() { s.Cut(nil) }
				if fault == "the majority stops" {
					g.stop(2)
					g.stop(3)
					repair = func() { g.start(2); g.start(3) }
				} else {
					s.isolate(4)
				}
				s.pass(8 * time.Second)
				wantNoLeader(t, learner)
				wantValue(t, learner, "flag", "on")

				repair()
				poll(t, "the learner of the idle group is ready", learner.Ready)
				mustSet(t, learner, "flag", "off")
			})
		})
	}
}

func TestLearnerDuringElection(t *testing.T) {
	t.Parallel()
	onlySimulated(t, func(t *testing.T, s *simulation) {
		_, learner := startWithLearner(t, s, nil)
		s.isolate(1)
		for range 100 {
			s.pass(100 * time.Millisecond)
			if err := learner.Ready(); err != nil {
				t.Fatalf("the learner reports %v, want it ready throughout a short election", err)
			}
		}
	})
}

// TestLearnerOnSlowLink checks that a lagging learner keeps its leader, although each value needs 8 s to arrive.
func TestLearnerOnSlowLink(t *testing.T) {
	t.Parallel()
	onlySimulated(t, func(t *testing.T, s *simulation) {
		g, learner := startWithLearner(t, s, nil)
		s.SetLinks(func(_, to string) simnet.Link {
			if to == "4" {
				return simnet.Link{Rate: 125_000}
			}
			return simnet.Link{}
		})
		for range 3 {
			mustSet(t, g.nodes[1], "k", strings.Repeat("x", 1_000_000))
		}

		for i := range 60 {
			s.pass(500 * time.Millisecond)
			if learner.Status().Leader == 0 {
				t.Fatalf("the learner has no leader after %d s, although it only lags", i/2)
			}
		}
	})
}

// TestLaggingLearnerAcceptsWrites lets a learner apply 14 writes a second, while the group commits 20 for a while. The
// learner must become stale, but still accept writes.
func TestLaggingLearnerAcceptsWrites(t *testing.T) {
	need.CI(t)
	t.Parallel()
	onlySimulated(t, func(t *testing.T, s *simulation) {
		var delay atomic.Int64
		g := startGroup(t, 3, nil)
		cfg := g.configs[1]
		cfg.test.written = func(v []byte) []byte { time.Sleep(time.Duration(delay.Load())); return v }
		// Give the learner the hook that delays applying: startNewcomer copies member 1's configuration. Member 1
		// itself is already running, and is not affected.
		g.configs[1] = cfg
		learner := g.startNewcomer(s, 4)
		g.add(1, 4, true)
		g.awaitReady()

		t.Cleanup(func() { delay.Store(0) })
		delay.Store(int64(70 * time.Millisecond))
		for range 800 {
			mustSet(t, g.nodes[2], "k", "v")
			s.pass(50 * time.Millisecond)
		}

		if !learner.Contact().Stale || learner.Status().Leader == 0 {
			t.Errorf("stale is %v and the leader is %d, want a stale learner that knows its leader",
				learner.Contact().Stale, learner.Status().Leader)
		}
		if err := learner.Set(within(t, time.Minute), []byte("late"), []byte("v")); err != nil {
			t.Errorf("a write through the lagging learner returns %s, want success", describe(err))
		}
	})
}

// membershipFaults change the members while the leader is busy with linearizable reads.
var membershipFaults = []fault{
	{"membership: a member returns with a new directory during steady reads", func(s *storm) {
		leader, restore := s.beginReads()
		defer restore()

		id := s.otherThan(leader)
		s.remove(leader, id)
		s.rejoin(leader, id, false)
	}},
	{"membership: a learner restarts during steady reads, and is cut off", func(s *storm) {
		leader, restore := s.beginReads()
		defer restore()

		id := s.otherThan(leader)
		s.remove(leader, id)
		s.rejoin(leader, id, true)
		s.whileStopped(id, s.pause)
		wantReadySoon(s.clients.t, s.member(id), time.Now())

		s.isolated(id, func() {
			time.Sleep(8 * time.Second)
			wantNoLeader(s.clients.t, s.member(id))
		})
		s.ready(id)
		s.awaitLinks(leader)
		s.add(leader, id, false)
	}},
	{"membership: the group shrinks to one voter, and grows again", func(s *storm) {
		defer s.keepClocksRight()() // the last voter's clock is a majority
		leader, restore := s.beginReads()
		others := s.from(leader, s.size())[1:]
		for _, id := range others {
			s.remove(leader, id)
		}
		restore()

		for _, id := range others {
			s.rejoin(leader, id, false)
		}
	}},
}

// beginReads puts the members 30 ms apart, and starts steady reads on the leader. restore reverts both.
func (s *storm) beginReads() (leader uint64, restore func()) {
	for id := range uint64(s.size()) {
		s.awaitLinks(id + 1)
	}
	s.wantWrites(s.except()) // write through every member, so that none still lags after an earlier fault

	leader = s.leader()
	s.world().distances(func(_, _ uint64) time.Duration { return 30 * time.Millisecond })
	stopReads := steadyReads(s.member(leader))
	return leader, func() {
		stopReads()
		s.world().SetLinks(s.links)
	}
}

// rejoin adds a removed member with an empty directory. It must be ready within joinLimit.
func (s *storm) rejoin(by, id uint64, learner bool) {
	s.whileStopped(id, func() { s.empty(id) })
	begin := time.Now()
	s.add(by, id, learner)
	wantReadySoon(s.clients.t, s.member(id), begin)
	s.ready(id)
}
