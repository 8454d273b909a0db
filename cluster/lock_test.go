package cluster

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	pb "github.com/lni/dragonboat/v4/raftpb"

	"github.com/raftproxy/raftproxy/cluster/internal/command"
	"github.com/raftproxy/raftproxy/cluster/internal/raft"
	"github.com/raftproxy/raftproxy/cluster/internal/state"
	"github.com/raftproxy/raftproxy/internal/holder"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/shm"
)

// lockOne acquires one lock through a node. With wait, it waits as long as ctx allows.
func lockOne(
	ctx context.Context, n *Node, id uint64, name, who string, wait bool, lost func(),
) (token uint64, err error) {
	limit := time.Duration(0)
	if wait {
		limit = time.Hour
	}
	tokens, err := n.Lock(ctx, holder.Request{
		ID: id, Names: []string{name}, Who: who, Limit: limit, Reach: time.Hour, Lost: lost,
	})
	if err != nil {
		return 0, err
	}
	return tokens[0], nil
}

func TestLocks(t *testing.T) {
	t.Parallel()
	simulate(t, testLocks)
}

func testLocks(t *testing.T) {
	g := startGroup(t, 3, nil)
	one, two := g.nodes[1], g.nodes[2]
	var taken, told atomic.Bool // whether the test has deleted a holder's key, and whether the holder was notified
	lost := func() {
		told.Store(true)
		if !taken.Load() {
			t.Error("a lock is lost")
		}
	}
	lock := func(n *Node, id uint64, name string, wait bool) (uint64, error) {
		return lockOne(patient(t), n, id, name, fmt.Sprint("client ", id), wait, lost)
	}

	first, err := lock(one, 1, "a", true)
	if err != nil {
		t.Fatal(err)
	}
	if again, err := lock(one, 1, "a", false); err != nil || again != first {
		t.Errorf("acquiring it again: got %d, %v; want the same token %d", again, err, first)
	}

	_, err = lock(two, 2, "a", false)
	if e := wantCode(t, err, CodeLocked); e != nil && e.Detail != "It is held by client 1, through member 1." {
		t.Errorf("the detail is %q, want it to name client 1 and member 1", e.Detail)
	}
	_, err = two.Lock(patient(t), holder.Request{
		ID: 2, Names: []string{"a"}, Who: "client 2", Limit: 300 * time.Millisecond, Reach: time.Hour, Lost: lost,
	})
	wantCode(t, err, CodeLocked)
	_, err = lock(two, 2, strings.Repeat("n", 513), true)
	wantCode(t, err, CodeKeyTooLong)
	if _, err := lock(two, 2, "b", false); err != nil {
		t.Error("another name is locked, too")
	}

	// Six waiters get the lock one after the other, each with a higher fencing token than the previous holder.
	var wg sync.WaitGroup
	var mu sync.Mutex
	tokens := []uint64{first}
	for id := range uint64(6) {
		wg.Go(func() {
			n := g.nodes[memberInTurn(id)]
			token, err := lock(n, 10+id, "a", true)
			if err != nil {
				t.Error(err)
				return
			}
			mu.Lock()
			tokens = append(tokens, token)
			mu.Unlock()
			n.Unlock(10 + id)
		})
	}

	one.Unlock(1)
	wg.Wait()
	for i := range tokens[1:] {
		if tokens[i+1] <= tokens[i] {
			t.Errorf("the tokens are %v, want them to grow", tokens)
		}
	}
	for _, n := range g.nodes { // Unlock returns before the other nodes learn of the release, so wait
		n.nodeLocks.drain(patient(t))
	}

	// A holder can release the lock and acquire it again at once.
	for range 20 {
		if _, err := lock(one, 1, "a", false); err != nil {
			t.Fatal(err)
		}
		one.Unlock(1)
	}
	two.Unlock(2)

	// A change on behalf of a holder succeeds only while the holder has its lock.
	if _, err := lock(one, 1, "a", true); err != nil {
		t.Fatal(err)
	}
	ctx := holder.With(patient(t), 1)
	if err := one.Set(ctx, []byte("k"), []byte("locked")); err != nil {
		t.Error(err)
	}
	if set, err := one.CompareAndSet(ctx, []byte("k"), []byte("no"), []byte("x")); err != nil || set {
		t.Errorf("a holder's swap with a wrong expected value: got %v, %v; want false, nil", set, err)
	}

	taken.Store(true)
	if _, err := one.proposer.transact(ctx, command.SpaceLocks, &command.Txn{
		Then: []command.Operation{{Op: command.OpDelete, Space: command.SpaceLocks, Key: []byte(keyIn("a", 1))}},
	}); err != nil {
		t.Fatal(err)
	}
	if one.Holds(1) {
		t.Error("it holds a lock whose key was deleted")
	}
	poll(t, "the holder is notified", func() error {
		if !told.Load() {
			return errors.New("it is not")
		}
		return nil
	})
	wantCode(t, one.Set(ctx, []byte("k"), []byte("no more")), CodeUnavailable)
	wantValue(t, one, "k", "locked")
	one.Unlock(1)

	// Pretend that the process was suspended, so that it has not renewed its locks in time. Holds must return false at
	// once, even before the holders are notified.
	if _, err := lockOne(ctx, one, 3, "a", "client 3", true, func() {}); err != nil || !one.Holds(3) {
		t.Fatalf("the holder of a lock has none: %v", err)
	}
	one.nodeLocks.mu.Lock()
	one.nodeLocks.renewed -= lockLease
	one.nodeLocks.mu.Unlock()
	if one.Holds(3) {
		t.Error("it holds a lock that may be lost")
	}
	if _, err := lockOne(ctx, one, 4, "c", "client 4", true, lost); err != nil || one.Holds(3) || !one.Holds(4) {
		t.Errorf("another holder's lock makes it valid again: %v", err)
	}
	one.Unlock(4)
}

// TestManyLocks checks that many free locks are acquired with at most two commands, and that contended locks are
// acquired one after the other.
func TestManyLocks(t *testing.T) {
	t.Parallel()
	simulate(t, testManyLocks)
}

func testManyLocks(t *testing.T) {
	var commands atomic.Int64
	g := startGroup(t, 3, func(c *Config) { c.test.applied = func([]byte) { commands.Add(1) } })
	one, two := g.nodes[1], g.nodes[2]

	var names []string
	for i := range 2 * manyOperations {
		names = append(names, fmt.Sprint("name ", i))
	}
	names = append(names, names[0])
	told := make(chan struct{})

	request := func(id uint64, limit time.Duration, names ...string) holder.Request {
		return holder.Request{
			ID: id, Names: names, Who: fmt.Sprint("client ", id), Limit: limit, Reach: time.Hour, Lost: func() { close(told) },
		}
	}
	lock := func(n *Node, r holder.Request) []uint64 {
		t.Helper()
		tokens, err := n.Lock(patient(t), r)
		if err != nil || len(tokens) != len(r.Names) || slices.Contains(tokens, 0) {
			t.Fatalf("got %d tokens for %d names, %v; want a token for each", len(tokens), len(r.Names), err)
		}
		return tokens
	}

	first := lock(one, request(1, 0, names...))
	if again := lock(one, request(1, time.Minute, names...)); !slices.Equal(again, first) || !one.Holds(1) {
		t.Error("acquiring them again returns other tokens")
	}
	if got := commands.Load(); got > 2 && simulationOf(t) != nil { // in real time, the lease may be renewed meanwhile
		t.Errorf("%d locks took %d commands, want at most 2", len(names), got)
	}

	one.Unlock(1)
	second := lock(one, request(1, 0, names...))
	for i := range names {
		if second[i] <= first[i] {
			t.Fatalf("token %d follows %d, want a higher one", second[i], first[i])
		}
	}
	one.Unlock(1)
	poll(t, "the locks are free", func() error {
		if left := len(allKeys(two, command.SpaceLocks)); left > 0 {
			return fmt.Errorf("%d keys are left", left)
		}
		return nil
	})

	// Another client holds one of the locks in the middle of the list.
	lock(two, request(2, 0, names[700]))
	tokens, err := one.Lock(patient(t), request(1, 0, names...))
	wantCode(t, err, CodeLocked)
	if len(tokens) != 700 || !one.Holds(1) {
		t.Errorf("%d locks are acquired before the one that is not free, want 700", len(tokens))
	}

	turn := make(chan []uint64)
	go func() {
		tokens, err := one.Lock(patient(t), request(1, time.Minute, names...))
		if err != nil {
			t.Error(err)
		}
		turn <- tokens
	}()
	poll(t, "the first holder waits", func() error {
		if _, created, _, _ := two.nodeLocks.first(names[700], 1); created == 0 {
			return errors.New("it does not")
		}
		return nil
	})

	// Holder 1 is blocked at names[700], and has not yet requested the locks after it in the list. So another holder
	// can acquire those.
	lock(two, request(3, 0, names[701:len(names)-1]...))
	two.Unlock(3)
	two.Unlock(2)
	if all := <-turn; len(all) != len(names) || !slices.Equal(all[:700], tokens) {
		t.Errorf("%d locks are acquired in the end, want %d, the first 700 with their old tokens", len(all), len(names))
	}

	// If a holder loses just one of its locks, it must no longer count as a holder.
	key := keyIn(names[rand.IntN(len(names))], 1)
	if _, err := two.proposer.transact(patient(t), command.SpaceLocks, &command.Txn{
		Then: []command.Operation{{Op: command.OpDelete, Space: command.SpaceLocks, Key: []byte(key)}},
	}); err != nil {
		t.Fatal(err)
	}
	poll(t, "the holder is not valid", func() error {
		if one.Holds(1) {
			return errors.New("it is")
		}
		return nil
	})
	select {
	case <-told:
	case <-patient(t).Done():
		t.Error("the holder is not notified")
	}

	_, err = one.Lock(patient(t), request(1, 0, "another"))
	wantCode(t, err, CodeUnavailable)
	if left := len(allKeys(one, command.SpaceLocks)); left != len(names)-2 {
		t.Errorf("%d keys are left before its transaction has ended, want %d", left, len(names)-2)
	}
	one.Unlock(1)
}

// TestLockLimits checks that the timeout of a request applies only while another client holds the lock. If the group
// does not respond, the error must not say that the lock is held.
func TestLockLimits(t *testing.T) {
	t.Parallel()
	onlySimulated(t, testLockLimits)
}

func testLockLimits(t *testing.T, _ *simulation) {
	var cut [4]atomic.Bool
	g := startGroup(t, 3, func(c *Config) {
		number := c.Number
		c.test.raft.Receive = func(*pb.Message) bool { return !cut[number].Load() }
	})
	leader := g.nodes[g.leader()]
	n := g.nodes[nextMember(leader.cfg.Number)]
	request := func(id uint64, name string, limit, reach time.Duration) holder.Request {
		return holder.Request{ID: id, Names: []string{name}, Who: "a client", Limit: limit, Reach: reach, Lost: func() {}}
	}

	// A free lock is acquired with any timeout.
	for _, limit := range []time.Duration{0, 1, time.Millisecond} {
		for range 5 {
			if _, err := n.Lock(patient(t), request(1, "free", limit, time.Minute)); err != nil {
				t.Errorf("with a limit of %v: %s", limit, describe(err))
			}
			n.Unlock(1)
			if _, err := n.LeaseLock(patient(t), "free", "web", time.Minute, limit, 0); err != nil {
				t.Errorf("a lease with a limit of %v: %s", limit, describe(err))
			}
			if err := n.ReleaseLock(patient(t), "free", "web"); err != nil {
				t.Errorf("releasing the lease with a limit of %v: %v", limit, err)
			}
		}
	}

	// A request for a held lock fails at its timeout, and leaves the queue.
	if _, err := leader.Lock(patient(t), request(2, "held", 0, time.Minute)); err != nil {
		t.Fatal(err)
	}
	for _, limit := range []time.Duration{0, time.Millisecond} {
		_, err := n.Lock(patient(t), request(1, "held", limit, time.Minute))
		wantCode(t, err, CodeLocked)
		if _, created, _, _ := n.nodeLocks.first("held", 1); created != 0 {
			t.Error("it is still in the queue")
		}
	}

	const limit = 2 * time.Second
	waits := make(chan error)
	queued := func(want bool) {
		t.Helper()
		poll(t, fmt.Sprintf("it is in the queue: %v", want), func() error {
			if _, created, _, _ := n.nodeLocks.first("held", 1); (created != 0) != want {
				return errors.New("it is not")
			}
			return nil
		})
	}
	wait := func(reach time.Duration) {
		t.Helper()
		queued(false)
		go func() {
			_, err := n.Lock(patient(t), request(1, "held", limit, reach))
			waits <- err
		}()
		queued(true)
		cut[n.cfg.Number].Store(true)
	}

	// wait has isolated the node from the others, so all three lock requests must fail as unavailable. The request that
	// wait has started times out before the node notices that it has no leader and begins to refuse all calls.
	wait(electionTimeout)
	_, free := n.Lock(patient(t), request(3, "free", 0, 100*time.Millisecond))
	_, waiting := n.Lock(patient(t), request(3, "free", time.Minute, 100*time.Millisecond))
	for _, err := range []error{free, waiting, <-waits} {
		e := wantCode(t, err, CodeUnavailable)
		if e != nil && (e.Detail != "You do not hold the lock." || !strings.HasPrefix(e.Hint, "Try again. ")) {
			t.Errorf("%s: got the detail %q and the hint %q; want \"You do not hold the lock.\" and \"Try again\"",
				e.Message, e.Detail, e.Hint)
		}
	}

	cut[n.cfg.Number].Store(false)
	if _, err := leader.Lock(patient(t), request(4, "free", time.Minute, time.Minute)); err != nil {
		t.Errorf("the call that has failed leaves the lock held: %s", describe(err))
	}

	// The lock is released, but the waiting node does not learn of the release before the timeout.
	wait(time.Minute)
	began := time.Now()
	leader.Unlock(2)
	poll(t, "it asks the group", func() error {
		if count, _ := n.sess.load(); count == 0 || time.Since(began) < limit+100*time.Millisecond {
			return errors.New("it does not")
		}
		return nil
	})
	cut[n.cfg.Number].Store(false)
	if err := <-waits; err != nil {
		t.Errorf("a lock that is free again: %s", describe(err))
	}
}

// TestLeasedLocks checks the locks of LeaseLock, whose holders belong to no node. Their waiters must share a queue with
// the callers of Lock, and a holder must be able to use its lock through any node.
func TestLeasedLocks(t *testing.T) {
	t.Parallel()
	simulate(t, testLeasedLocks)
}

func testLeasedLocks(t *testing.T) {
	g := startGroup(t, 3, nil)
	one, two, three := g.nodes[1], g.nodes[2], g.nodes[3]
	const ttl = 5 * time.Minute
	lease := func(n *Node, holder string, token uint64, wait time.Duration) (uint64, error) {
		return n.LeaseLock(patient(t), "a", holder, ttl, wait, token)
	}

	first, err := lease(one, "web1", 0, 0)
	if err != nil {
		t.Fatal(err)
	}
	for _, token := range []uint64{0, first} {
		if again, err := lease(two, "web1", token, 0); err != nil || again != first {
			t.Errorf("acquiring it again at another node: got %d, %v; want the same token %d", again, err, first)
		}
	}

	_, err = lease(two, "web1", first+1, 0)
	wantCode(t, err, CodeLocked)
	_, err = lease(two, "web2", 0, 0)
	if e := wantCode(t, err, CodeLocked); e != nil && e.Detail != "It is held by web1." {
		t.Errorf("the detail is %q, want it to name web1", e.Detail)
	}
	_, err = lockOne(patient(t), two, 1, "a", "a transaction", false, nil)
	wantCode(t, err, CodeLocked)

	// A waiter that has timed out keeps its place in the queue.
	_, err = lease(two, "web2", 0, 300*time.Millisecond)
	wantCode(t, err, CodeLocked)
	turn := make(chan error)
	go func() {
		_, err := lockOne(patient(t), one, 1, "a", "a transaction", true, func() {})
		turn <- err
	}()
	poll(t, "the transaction waits", func() error {
		if _, created, _, _ := three.nodeLocks.first("a", 1); created == 0 {
			return errors.New("it does not")
		}
		return nil
	})

	if err := three.ReleaseLock(patient(t), "a", "web1"); err != nil {
		t.Fatal(err)
	}
	second, err := lease(three, "web2", 0, time.Minute)
	if err != nil || second <= first {
		t.Fatalf("the next holder: got %d, %v; want a token above %d", second, err, first)
	}
	_, err = lease(one, "web1", first, 0)
	wantCode(t, err, CodeLocked)
	if err := one.ReleaseLock(patient(t), "a", "web2"); err != nil {
		t.Fatal(err)
	}
	if err := <-turn; err != nil {
		t.Errorf("the transaction after them: %v", err)
	}
	one.Unlock(1)

	// A lock that is not renewed expires.
	if _, err := two.LeaseLock(patient(t), "b", "gone", MinLease, 0, 0); err != nil {
		t.Fatal(err)
	}
	if _, err := two.LeaseLock(patient(t), "b", "next", ttl, time.Minute, 0); err != nil {
		t.Error(err)
	}
	_, err = one.LeaseLock(patient(t), "b", "x", time.Second, 0, 0)
	wantCode(t, err, CodeInvalidValue)

	// A node that has not caught up yet must refuse all lock calls.
	three.ready.stop()
	_, err = three.LeaseLock(patient(t), "c", "x", ttl, 0, 0)
	wantCode(t, err, CodeUnavailable)
	_, err = lockOne(patient(t), three, 5, "c", "x", false, func() {})
	wantCode(t, err, CodeUnavailable)
	wantCode(t, three.ReleaseLock(within(t, 20*time.Second), "c", "x"), CodeUnavailable)
}

// TestThousandsOfWaiters queues 5,000 waiters for a lock, and checks that they get it in order. To keep that fast, a
// release must wake only the next waiter.
func TestThousandsOfWaiters(t *testing.T) {
	t.Parallel()
	need.CI(t)
	simulate(t, testThousandsOfWaiters)
}

func testThousandsOfWaiters(t *testing.T) {
	const many = 5000
	w, err := shm.Create(shm.Options{Path: filepath.Join(t.TempDir(), "table")})
	if err != nil {
		t.Fatal(err)
	}
	defer w.Close()
	me := command.Member{Number: 1, ID: 1}
	m := state.New(state.Config{Segment: w, Self: me.ID, Origin: 1, Calls: newSession(1, 1, maxInFlightBytes)},
		command.NewMembership([]command.Member{me}), command.Limits{Quota: 1})

	index := uint64(0)
	feed := func(c command.Command) {
		index++
		m.Apply([]raft.Entry{{Index: index, Cmd: command.Append(nil, &c)}})
	}
	feed(command.Command{Kind: command.KindRegister, Origin: 1, Member: me})
	feed(command.Command{Kind: command.KindFeatureVersion, FeatureVersion: command.FeatureTransaction, Revision: 1000})

	seq := uint64(0)
	transact := func(ops ...command.Operation) {
		seq++
		feed(command.Command{
			Kind: command.KindTransaction, Origin: 1, Seq: seq, Low: seq, Space: command.SpaceLocks, Txn: command.Txn{Then: ops},
		})
	}

	l := &nodeLocks{fsm: m, proposer: &proposer{}}
	turns := make(chan uint64)
	for id := range uint64(many) {
		transact(enterQueue(keyIn("a", id), "somebody", 7, lockLease)...)
		go func() {
			if _, err := l.awaitTurn(t.Context(), id, "a", time.Hour, time.Hour, false); err == nil {
				turns <- id
			}
		}()
	}

	for id := range uint64(many) {
		select {
		case got := <-turns:
			if got != id {
				t.Fatalf("waiter %d has the lock, want waiter %d", got, id)
			}
		case <-time.After(patienceOf(t)):
			t.Fatalf("%d does not get the lock", id)
		}
		transact(command.Operation{Op: command.OpDelete, Space: command.SpaceLocks, Key: []byte(keyIn("a", id))})
	}
}

// TestLockLeaseExpired simulates a member that was suspended for longer than the lease of its locks, and that notices
// this only when another holder acquires a lock. The old holder must be notified, and the new holder must get a higher
// token.
func TestLockLeaseExpired(t *testing.T) {
	t.Parallel()
	simulate(t, testLockLeaseExpired)
}

func testLockLeaseExpired(t *testing.T) {
	g := startGroup(t, 3, nil)
	one, two := g.nodes[1], g.nodes[2]
	lost := make(chan struct{})
	token, err := lockOne(patient(t), one, 1, "a", "client 1", true, func() { close(lost) })
	if err != nil || !one.Holds(1) || one.Holds(2) {
		t.Fatalf("acquiring a free lock: got %v, want only holder 1 to hold it", err)
	}

	one.nodeLocks.mu.Lock()
	one.nodeLocks.renewed -= lockLease
	safe := one.safe()
	one.nodeLocks.mu.Unlock()
	_, refused := two.proposer.transact(t.Context(), command.SpaceLocks, &command.Txn{
		Then: []command.Operation{{Op: command.OpRevoke, Space: command.SpaceLocks, Lease: one.proposer.sess.origin}},
	})
	if safe || refused != nil {
		t.Fatalf("ending the lease: got safe = %v, %v; want false, nil", safe, refused)
	}

	next, err := lockOne(patient(t), one, 2, "a", "client 2", true, func() { t.Error("the next holder has lost it") })
	if err != nil || next <= token || one.Holds(1) || !one.Holds(2) {
		t.Errorf("the next holder: got %d, %v; want it to be the only holder, with a token above %d", next, err, token)
	}
	select {
	case <-lost:
	case <-patient(t).Done():
		t.Error("the first holder is not notified")
	}
}

// TestDeadlock checks that only the last client in a deadlock cycle gets an error, and that the others continue.
func TestDeadlock(t *testing.T) {
	t.Parallel()
	simulate(t, testDeadlock)
}

func testDeadlock(t *testing.T) {
	g := startGroup(t, 3, nil)
	const size = 3
	var deadlocks, held atomic.Int32
	var ready, done sync.WaitGroup
	ready.Add(size)

	for id := range uint64(size) {
		done.Go(func() {
			n := g.nodes[memberInTurn(id)]
			defer n.Unlock(id + 1)
			lock := func(name uint64) error {
				_, err := lockOne(patient(t), n, id+1, fmt.Sprint("name ", name%size), "somebody", true, func() {})
				return err
			}

			if err := lock(id); err != nil {
				t.Error(err)
			}
			ready.Done()
			ready.Wait()
			if err := lock(id + 1); err == nil {
				held.Add(1)
			} else if wantCode(t, err, CodeDeadlock) != nil {
				deadlocks.Add(1)
			}
		})
	}

	done.Wait()
	if deadlocks.Load() != 1 || held.Load() != size-1 {
		t.Errorf("%d get a deadlock error, %d get their lock; want 1 and %d", deadlocks.Load(), held.Load(), size-1)
	}
}
