package cluster

import (
	"cmp"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/lni/vfs"

	"github.com/raftproxy/raftproxy/internal/holder"
	"github.com/raftproxy/raftproxy/internal/testing/need"
)

var historyCount = flag.Int("cluster.histories", 0,
	"how many histories TestHistories runs; 0: 100, or one for each fault with -short")

// simulatedFaults need a simulation, since they control the network or last long.
var simulatedFaults = slices.Concat(
	electing(simulatedLeaderFaults), otherSimulatedFaults, powerFaults, linkFaults, maintenanceFaults, membershipFaults,
	fileFaults)

var simulatedLeaderFaults = []fault{
	{"the connections of the leader stall", func(s *storm) {
		id := s.likelyLeader()
		s.isolated(id, s.despite(s.outage, id))
	}},
	{"the machine of the leader fails without closing its connections", func(s *storm) {
		id := s.likelyLeader()
		s.isolated(id, func() { s.restart(id) })
	}},
}

var otherSimulatedFaults = []fault{
	{"the holder of the lock is cut off until the lock expires", func(s *storm) {
		id := s.lock.awaitHolder(s.clients.t)
		s.isolated(id, s.despite(func() { time.Sleep(lockLease + 6*s.timeout()) }, id))
	}},
	{"random connections stall in one direction", func(s *storm) {
		stalls := make(map[[2]string]bool)
		for range s.size() {
			stalls[[2]string{fmt.Sprint(s.any()), fmt.Sprint(s.any())}] = true
		}
		s.world().Cut(func(from, to string) bool { return stalls[[2]string{from, to}] })
		defer s.world().Cut(nil)
		s.pause()
		s.pause()
	}},
	{"the disk of the leader is slow", func(s *storm) { s.slowDisk(s.likelyLeader()) }},
	{"a disk is slow", func(s *storm) { s.slowDisk(s.any()) }},
}

func (s *storm) world() *simulation { return simulationOf(s.clients.t) }

// isolated stalls all connections of a member while the callback runs.
func (s *storm) isolated(id uint64, then func()) {
	s.world().isolate(id)
	defer s.world().Cut(nil)
	then()
}

// slowDisk makes each sync of a member take up to three election timeouts.
func (s *storm) slowDisk(id uint64) {
	s.slow.Store(id, time.Duration(s.rnd.Int64N(int64(3*s.timeout()))))
	defer s.slow.Delete(id)
	s.despite(s.pause, id)()
}

// delayedSnapshots delays the saving of each snapshot, so that the state changes after it was prepared.
type delayedSnapshots struct{ vfs.FS }

func (f delayedSnapshots) Create(name string) (vfs.File, error) {
	// Delay only the member's own snapshots. The library holds a mutex while it writes a received snapshot, so a sleep
	// would stop the simulated clock.
	if strings.Contains(name, ".generating") && filepath.Ext(name) == ".gbsnap" {
		time.Sleep(20 * time.Millisecond)
	}
	return f.FS.Create(name)
}

// turns checks that a lock has one holder at a time. Each new holder checks that the previous one has lost the lock.
// That is exact only in a simulation, where no time passes during the check.
type turns struct {
	mu    sync.Mutex
	node  *Node // the node of the last holder
	id    uint64
	token uint64
}

// awaitHolder returns the number of the member whose client holds the lock.
func (l *turns) awaitHolder(t *testing.T) (number uint64) {
	t.Helper()
	poll(t, "a client holds the lock", func() error {
		l.mu.Lock()
		defer l.mu.Unlock()
		if l.node == nil || !l.node.Holds(l.id) {
			return errors.New("none does")
		}
		number = l.node.cfg.Number
		return nil
	})
	return number
}

// compete acquires the lock again and again. Each time, it keeps the lock until it has set a key, or until the lock is
// lost. So it still holds the lock while its member is cut off and sets fail.
func (l *turns) compete(c *clients, first uint64, rnd *rand.Rand) {
	for id := first; c.ctx.Err() == nil; id += 100 {
		n := c.pick(rnd)
		tokens, err := n.Lock(c.ctx, holder.Request{
			ID: id, Names: []string{"lock"}, Limit: time.Minute, Reach: time.Second, Lost: func() {},
		})
		if err == nil {
			l.begin(c.t, n, id, tokens[0])
			sleep(c.ctx, time.Duration(rnd.IntN(1000))*time.Millisecond)
			for c.ctx.Err() == nil && n.Holds(id) &&
				n.Set(holder.With(c.ctx, id), []byte("locked"), fmt.Append(nil, id)) != nil {
				rest(c.t)
			}
		}
		n.Unlock(id)
		sleep(c.ctx, 100*time.Millisecond)
	}
}

// begin records a new holder. Its token must be higher, and the previous holder must have lost the lock.
func (l *turns) begin(t *testing.T, n *Node, id, token uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !n.Holds(id) {
		return
	}

	if token <= l.token {
		t.Errorf("a new holder has token %d, want more than the previous token %d", token, l.token)
	}
	if l.node != nil && l.node.Holds(l.id) {
		select {
		case <-l.node.closing: // the previous holder's node has stopped, so its claim does not count
		default:
			t.Errorf("clients of members %d and %d hold the lock", l.node.cfg.Number, n.cfg.Number)
		}
	}

	l.node = n
	l.id = id
	l.token = token
}

// TestHistories is like TestStorm, but runs in a simulation. Each history is one group that goes through several
// faults. The test also checks that a lock never has two holders, that the KV's transactions, leases and changes are
// correct, and that writes resume within resumeLimit. The histories begin with each kind of fault in turn, so a run
// covers all kinds. In about every fourth history, round trips take up to 40 ms. In every second history, a minority of
// the clocks is wrong at times, and values must still never expire early. Clients also mirror rows at commit; see
// mirrors.check.
//
// The faults affect processes, the network, disks, files and the membership. They include power failures that lose
// unsynced log writes, broken connections, the loss of large packets, slow links, deleted files, and directories that
// are swapped for older copies. Members also join or restart as learners, and the group shrinks to one voter. Porcupine
// checks the results for single keys, keys that change together, counters and the KV's transactions.
//
// A seed determines the faults, the operations and the delays of the network. It does not determine the order in which
// goroutines run, or the election timeouts, so a failure may not recur at once. To reproduce one, set TEST_SEED to the
// name of the failed subtest, and pass -cluster.histories 1 and a high -count.
func TestHistories(t *testing.T) {
	t.Parallel()
	drawn := selected(t, slices.Concat(faults, simulatedFaults))
	perGroup := faultsPerGroup(t)
	count := cmp.Or(*historyCount, 100)
	if *historyCount == 0 && need.BelowCI(t) {
		count = len(drawn)
	}

	for run := range uint64(count) {
		seed := need.Seed(t) + run
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			t.Parallel()
			onlySimulated(t, func(t *testing.T, world *simulation) {
				world.Seed(seed)
				s := newStorm(t, []int{3, 3, 5}[rand.New(rand.NewPCG(seed, 2)).IntN(3)], seed)

				for i := range uint64(2) {
					s.wg.Go(func() { s.lock.compete(s.clients, i+1, rand.New(rand.NewPCG(seed, 100+i))) })
				}
				transactions := s.startTransactions(seed)
				s.wg.Go(func() { s.holdLeases(rand.New(rand.NewPCG(seed, 400))) })
				s.wg.Go(func() { s.watch(rand.New(rand.NewPCG(seed, 401))) })
				deadlines := rand.New(rand.NewPCG(seed, 402))
				s.wg.Go(func() { s.checkDeadlines(deadlines, deadlines.IntN(2) == 0) })
				for i := range 3 {
					s.wg.Go(func() { s.mirrors.run(s.clients, i, rand.New(rand.NewPCG(seed, 500+uint64(i)))) })
				}

				if s.rnd.IntN(4) == 0 {
					s.links = s.distances(20 * time.Millisecond)
					world.SetLinks(s.links)
				}

				s.run(drawn[seed%uint64(len(drawn))], drawn, perGroup)
				transactions.check(t)
				s.mirrors.check(s)
				poll(t, "the last value with a ttl expires", func() error {
					if value, found := listed(s.member(s.any()))[briefKey]; found {
						return fmt.Errorf("%s is still %q", briefKey, value)
					}
					return nil
				})
			})
		})
	}
}
