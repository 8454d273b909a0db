package extension

import (
	"context"
	"flag"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/testing/e2e"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/poll"
	"github.com/raftproxy/raftproxy/shm"
)

var stressDuration = flag.Duration("extension.stress", 0,
	"minimum duration of TestStress; default: one round, or 5m at the night level")

const (
	// stressStall is the time without a new heartbeat of the node, or without the end of a write, after which the test
	// considers the node stalled. It is shorter than the delays that make a backend consider its lock lost: 2.5 seconds
	// without a heartbeat, or about 3 seconds for a renewal of the lock's lease.
	stressStall = 2 * time.Second
	// These are the durations for which the test suspends the node. After the short suspension, backends consider their
	// locks lost. The long one also outlasts the lease of those locks, and the time that a call waits for an
	// unresponsive node.
	stressShortSuspension = 3 * time.Second
	stressLongSuspension  = 13 * time.Second
	// stressHealthyPhases is the number of phases in each round of TestStress in which the node is neither suspended
	// nor killed.
	stressHealthyPhases = 4
)

// TestStress proves that the extension keeps its guarantees under concurrent faults. Clients in two databases run
// triggers that increment counters: under a lock at commit, under a lock immediately, and with raftable_add. All the
// while, the test cancels some clients, terminates others, and makes the node replace the table's file. In each round,
// it also suspends and kills the node. A phase ends when its faults have been observed, and then the test checks that:
//
//   - no backend has crashed
//   - the counters are exact, except for outcomes that a client was told are unknown
//   - if the node was healthy, the clients have got no errors other than those of their own cancels and terminations
//   - the backends and the node have kept no locks, descriptors, mappings or memory
//
// The group has one member, so a busy machine causes no elections. It can still stall the node. The test detects that,
// and treats such a phase like one with a suspension. The -extension.stress flag sets its minimum duration.
func TestStress(t *testing.T) {
	t.Parallel()
	need.CI(t)
	duration := *stressDuration
	if duration == 0 && !need.BelowNight() {
		duration = 5 * time.Minute
	}

	s := stressStart(t)
	began := time.Now()
	s.phase("warm-up", s.interruptions)
	for round := 0; round == 0 || time.Since(began) < duration; round++ {
		suspension := []time.Duration{stressShortSuspension, stressLongSuspension}[round%2]
		s.phase("suspension", func(p *stressPhase) { s.suspend(p, suspension) })
		s.phase("kill", s.kill)
		s.healthyPhases()
	}
	t.Logf("%d phases, %+v", s.phases, s.total)
}

// stressRun is the state of TestStress.
type stressRun struct {
	t       *testing.T
	node    *group.Node
	table   *shm.Reader
	admins  []*pgx.Conn // one for each database
	clients []*stressClient
	random  *rand.Rand // chooses the cancels and terminations

	nodeDescriptors int // the node's open file descriptors before the first phase
	phases          int
	total           stressCounts
}

// stressCounts counts the events of each kind that TestStress has observed.
type stressCounts struct {
	transactions, cancels, canceledCommits, terminations int
	replacements, suspensions, kills, stalls             int
	outageErrors, lostWrites                             int
}

// stressPhase is a period in which the clients run without a pause. Each phase uses new keys for its counters.
type stressPhase struct {
	name   string      // also the prefix of the counters' keys
	outage atomic.Bool // the node was suspended, killed or stalled
	broken atomic.Bool // a connection has failed unexpectedly, so the phase cannot reach its goal
}

// stressDatabases are the two databases that the clients use. They have separate advisory locks, so only the group's
// lock keeps the clients of one from those of the other.
var stressDatabases = []string{"postgres", "second"}

// stressStart starts a node and its server, fills the table, and connects the clients.
func stressStart(t *testing.T) *stressRun {
	seed := need.Seed(t)
	n := startNodes(t, 1, pgtest.Options{Programs: serverWithExtension(t)}, e2e.PatientSets).Nodes()[0]
	t.Cleanup(func() { stressCheckLog(t, n.Postgres) })
	s := &stressRun{t: t, node: n, random: rand.New(rand.NewPCG(seed, 0))}

	ask(t, n.Postgres.URL(), "CREATE DATABASE second")
	ask(t, n.Postgres.URL(), "ALTER ROLE postgres SET raftable.segment = '"+n.ShmPath()+"'")
	for _, database := range stressDatabases {
		url := n.Postgres.URL() + "&dbname=" + database
		admin := connectTo(t, url)
		do(t, admin, stressSchema)
		s.admins = append(s.admins, admin)
		for _, role := range []stressRole{stressSteady, stressSteady, stressCanceled, stressTerminated} {
			s.clients = append(s.clients, stressNewClient(t, url, role, seed, len(s.clients)+1))
		}
	}

	// Make the table larger than 1 MiB, so that backends close its file after each transaction.
	do(t, s.admins[0], "SELECT raftable('filler/' || i, repeat('v', 50000)) FROM generate_series(1, 25) AS i")
	table, err := shm.Open(n.ShmPath())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = table.Close() })
	if size := table.Header().Bytes; size <= 1<<20 {
		t.Fatalf("the table has %d bytes, want more than 1 MiB", size)
	}

	s.table = table
	s.nodeDescriptors = s.countNodeDescriptors()
	return s
}

// healthyPhases runs phases without suspending or killing the node, until stressHealthyPhases of them have passed
// without an accidental stall.
func (s *stressRun) healthyPhases() {
	const maxStalls = 50
	for healthy, stalls := 0, 0; healthy < stressHealthyPhases; {
		if p := s.phase("healthy", s.interruptions); p.outage.Load() {
			stalls++
			s.total.stalls++
		} else {
			healthy++
		}
		if stalls == maxStalls {
			s.t.Fatalf("the node has stalled in %d phases, and was healthy in only %d", stalls, healthy)
		}
	}
}

// phase runs the clients until the faults function returns, and then checks the results. It ends the test if a check
// fails.
func (s *stressRun) phase(name string, faults func(*stressPhase)) *stressPhase {
	s.phases++
	p := &stressPhase{name: fmt.Sprint(name, " ", s.phases)}
	s.load(p, faults)

	s.checkOutcomes(p)
	if !s.t.Failed() {
		s.awaitNoLocks(p)
		s.checkCounters(p)
		s.checkGrowth(p)
	}
	if s.t.Failed() {
		s.t.FailNow()
	}
	return p
}

// load runs the workload until the faults function returns: the clients, their cancels and terminations, and the large
// writes that make the node replace its file.
func (s *stressRun) load(p *stressPhase, faults func(*stressPhase)) {
	var clients, others sync.WaitGroup
	var stopClients, stopOthers atomic.Bool
	ctx, abort := context.WithCancel(s.t.Context())
	stop := func() {
		stopClients.Store(true)
		clients.Wait()
		stopOthers.Store(true) // stop churn last, so that it also detects stalls during the final transactions
		others.Wait()
	}
	defer stop()
	defer abort() // after a timeout, the clients may hang

	for _, c := range s.clients {
		c.reset()
		clients.Go(func() { c.run(ctx, p, &stopClients) })
	}
	clients.Go(func() { s.interrupt(ctx, p, &stopClients) })
	others.Go(func() { s.churn(ctx, p, &stopOthers) })

	faults(p)
	if p.broken.Load() {
		abort()
	}
	stop()
}

// interrupt calls pg_cancel_backend or pg_terminate_backend on random clients, depending on their stressRole. Most
// calls are aimed at a backend that has committed and is waiting for its raftable_on_commit writes, since that wait is
// too short to hit by chance. Such a backend has an Extension wait event, but no transaction ID.
func (s *stressRun) interrupt(ctx context.Context, p *stressPhase, stop *atomic.Bool) {
	const committed = " AND wait_event_type = 'Extension' AND backend_xid IS NULL"
	victims := slices.DeleteFunc(slices.Clone(s.clients), func(c *stressClient) bool { return c.role == stressSteady })
	for !stop.Load() {
		time.Sleep(time.Duration(s.random.IntN(8000)) * time.Microsecond)
		c := victims[s.random.IntN(len(victims))]
		function := "pg_cancel_backend"
		aimedPercent := 80
		if c.role == stressTerminated {
			function = "pg_terminate_backend"
			aimedPercent = 93
		}

		sql := "SELECT " + function + "(pid) FROM pg_stat_activity WHERE application_name = $1 AND state = 'active'"
		if s.random.IntN(100) < aimedPercent {
			sql += committed
		}
		_, err := s.admins[0].Exec(ctx, sql, c.name)
		if err != nil && ctx.Err() == nil {
			s.t.Errorf("%s: %s failed: %v", p.name, function, err)
			p.broken.Store(true)
			return
		}
	}
}

// churn keeps overwriting a large value, so that the node replaces the table's shared memory file. It also sets
// p.outage if the node stalls. For that, it checks after each write how old the node's heartbeat from the previous
// iteration is. Successive checks thus cover overlapping periods, and miss no stall even if this process has stalled
// too.
func (s *stressRun) churn(ctx context.Context, p *stressPhase, stop *atomic.Bool) {
	heartbeat := s.table.Header().Heartbeat
	for i, last := 0, false; !last; i++ {
		last = stop.Load()
		next := s.table.Header().Heartbeat
		err := s.node.Client().Set(ctx, "churn", fmt.Appendf(nil, "%d%s", i, strings.Repeat("v", 100_000)))
		time.Sleep(50 * time.Millisecond)

		if time.Since(heartbeat) > stressStall {
			p.outage.Store(true)
		}
		if err != nil && !p.outage.Load() && ctx.Err() == nil {
			s.t.Errorf("%s: a write to the healthy node failed: %v", p.name, err)
		}
		heartbeat = next
	}
}

// await waits until a condition is true, or the phase is broken.
func (s *stressRun) await(p *stressPhase, what string, cond func() bool) {
	poll.Within(s.t, poll.Limit, p.name+": "+what, func() bool { return p.broken.Load() || cond() })
}

// awaitEach waits until each client with the given role has had n more outcomes that satisfy the predicate.
func (s *stressRun) awaitEach(p *stressPhase, role stressRole, n int, what string, match func(stressOutcome) bool) {
	goals := map[*stressClient]int{}
	for _, c := range s.clients {
		if c.role == role {
			goals[c] = c.count(match) + n
		}
	}
	for c, goal := range goals {
		s.await(p, c.name+" "+what, func() bool { return c.count(match) >= goal })
	}
}

// interruptions waits until the phase has seen enough successful transactions, cancels, terminations and replacements
// of the table's file.
func (s *stressRun) interruptions(p *stressPhase) {
	generation := s.table.Header().Generation
	replacements := func() int { return int(s.table.Header().Generation - generation) }
	reached := func(c *stressClient) bool {
		switch c.role {
		case stressCanceled:
			return c.count(stressOutcome.canceled) >= 15
		case stressTerminated:
			return c.count(stressOutcome.terminated) >= 3
		default:
			return c.count(stressOutcome.succeeded) >= 100
		}
	}

	for _, c := range s.clients {
		s.await(p, c.name+" has enough outcomes", func() bool { return reached(c) })
	}
	s.await(p, "the node replaces its file", func() bool { return replacements() >= 3 })
	s.await(p, "a cancel ends the wait for the writes of a commit", func() bool {
		for _, c := range s.clients {
			if c.role == stressCanceled && c.count(stressOutcome.stoppedWaiting) > 0 {
				return true
			}
		}
		return s.total.canceledCommits > 0
	})
	s.total.replacements += replacements()
}

// suspend stops the node with SIGSTOP while the clients work, until the node's last heartbeat is older than the given
// age. A transaction that acquired a lock before the suspension must then fail to commit. After SIGCONT, the clients
// must recover.
func (s *stressRun) suspend(p *stressPhase, age time.Duration) {
	s.awaitEach(p, stressSteady, 5, "works", stressOutcome.succeeded)
	p.outage.Store(true)
	holder := s.admins[1]
	poll.For(s.t, "a lock is acquired", func() error { // retry, since a stall can make the call fail
		_, err := holder.Exec(s.t.Context(), "BEGIN; SELECT raftable_lock('suspension')")
		if err != nil {
			do(s.t, holder, "ROLLBACK")
		}
		return err
	})

	func() {
		if err := s.node.Signal(syscall.SIGSTOP); err != nil {
			s.t.Fatal(err)
		}
		defer func() { _ = s.node.Signal(syscall.SIGCONT) }()
		awaitStop(s.t, s.node)
		s.await(p, "the heartbeats stop", func() bool { return time.Since(s.table.Header().Heartbeat) > age })
		wantFailure(s.t, holder, "COMMIT", "55000")
	}()

	s.total.suspensions++
	s.awaitEach(p, stressSteady, 20, "recovers", stressOutcome.succeeded)
}

// kill kills the node while the clients work, and starts it again when all have noticed. The clients must recover.
func (s *stressRun) kill(p *stressPhase) {
	s.awaitEach(p, stressSteady, 5, "works", stressOutcome.succeeded)
	p.outage.Store(true)
	if err := s.node.Kill(); err != nil {
		s.t.Fatal(err)
	}
	s.awaitEach(p, stressSteady, 5, "fails", func(o stressOutcome) bool { return o.err != nil })

	s.total.kills++
	if err := s.node.Start(s.t.Context()); err != nil {
		s.t.Fatal(err)
	}
	if err := s.node.WaitReady(s.t.Context()); err != nil {
		s.t.Fatal(err)
	}
	s.awaitEach(p, stressSteady, 20, "recovers", stressOutcome.succeeded)
}
