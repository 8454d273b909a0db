package cluster

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/anishathalye/porcupine"

	"github.com/raftproxy/raftproxy/cluster/internal/command"
	"github.com/raftproxy/raftproxy/internal/change"
	"github.com/raftproxy/raftproxy/internal/testing/need"
)

// registerInput and registerOutput describe an operation on a key for porcupine.
type (
	registerInput struct {
		op       byte // 'g' get, 's' set, 'd' delete, 'c' compare and set
		key      string
		value    string
		expected string // the value that 'c' compares with; "" if the key must not exist
		// expires is the earliest time at which the value may expire, or zero if the write has no ttl.
		expires time.Time
	}
	registerOutput struct {
		found   bool
		value   string
		unknown bool // the change may or may not have taken effect
		failed  bool // a compare and set found a value other than the expected one
		ended   time.Time
	}
)

// registerState is the state of a key.
type registerState struct {
	found   bool
	value   string
	expires time.Time // zero if the key is permanent
}

// step returns the states in which an operation can leave the key, unless the key expires first.
func (is registerState) step(in registerInput, out registerOutput) []any {
	if in.op == 'c' && is.value != in.expected { // an expected value of "" matches only a missing key
		if out.unknown || out.failed {
			return []any{is}
		}
		return nil
	}

	var after registerState
	if in.op != 'd' {
		after = registerState{found: true, value: in.value, expires: in.expires}
	}
	if in.op == 'c' {
		after.expires = cmp.Or(in.expires, is.expires)
	}
	switch {
	case out.failed:
		return nil
	case in.op == 'g' && out.found == is.found && out.value == is.value:
		return []any{is}
	case in.op == 'g':
		return nil
	case out.unknown:
		return []any{is, after}
	}
	return []any{after}
}

// register is the model of a key-value table, whose keys are independent. A set with an unknown outcome may take
// effect at any time after its call, or never. A value with a ttl may disappear at any time after that ttl.
var register = porcupine.NondeterministicModel{
	Partition: func(history []porcupine.Operation) [][]porcupine.Operation {
		byKey := make(map[string][]porcupine.Operation)
		for _, op := range history {
			key := op.Input.(registerInput).key
			byKey[key] = append(byKey[key], op)
		}
		var parts [][]porcupine.Operation
		for _, ops := range byKey {
			parts = append(parts, ops)
		}
		return parts
	},
	Init: func() []any { return []any{registerState{}} },
	Step: func(state, input, output any) []any {
		is, in, out := state.(registerState), input.(registerInput), output.(registerOutput)
		next := is.step(in, out)
		if mayHaveExpired := !is.expires.IsZero() && (out.unknown || !out.ended.Before(is.expires)); mayHaveExpired {
			next = append(next, registerState{}.step(in, out)...)
		}
		return next
	},
	DescribeOperation: func(input, output any) string { return fmt.Sprintf("%+v -> %+v", input, output) },
}

// recorder runs one client and records its operations.
type recorder struct {
	id    int
	keys  int           // number of keys; porcupine can check a few thousand operations on each key
	clock *atomic.Int64 // a counter that orders calls and returns, since simulated times are often equal
	ops   []porcupine.Operation
	seen  map[string]string // the last value that the client has read, by key
	large bool              // whether some of the client's values are large
	// expiring is set if some of the client's writes have a ttl. The client then also uses briefKey.
	expiring bool
}

// briefKey always has a ttl. Unlike the other keys, it is written so rarely that it often expires.
const briefKey = "brief"

func (r *recorder) run(ctx context.Context, t *testing.T, nodes func() *Node, rnd *rand.Rand) {
	for seq := 0; ctx.Err() == nil; seq++ {
		n := nodes()
		in := r.choose(seq, rnd)
		if r.expiring {
			in = withExpiry(in, fmt.Sprintf("%d/%d", r.id, seq), rnd)
		}

		call := r.clock.Add(1)
		outs, unknown := r.do(t, n, in)
		end := r.clock.Add(1)
		for i, out := range outs {
			out.ended = time.Now()
			if out.unknown {
				end = math.MaxInt64
			}
			r.ops = append(r.ops, porcupine.Operation{ClientId: r.id, Input: in[i], Call: call, Output: out, Return: end})
		}

		if unknown {
			// An operation with an unknown outcome is recorded as never returning. Continue under a new client ID,
			// because porcupine allows each client only one pending operation.
			r.id += 1000
		}
		if rnd.IntN(4) == 0 {
			rest(t)
		}
	}
}

// choose returns the next operation, or several changes that are made together.
func (r *recorder) choose(seq int, rnd *rand.Rand) []registerInput {
	value := fmt.Sprintf("%d/%d", r.id, seq)
	if rnd.IntN(8) > 0 {
		in := registerInput{op: "gggsssdcc"[rnd.IntN(9)], key: fmt.Sprint("k", rnd.IntN(r.keys))}
		if in.op == 's' || in.op == 'c' {
			in.value = value
			if r.large && rnd.IntN(6) == 0 {
				in.value += fmt.Sprint("+", 1+rnd.IntN(8000<<rnd.IntN(7)))
			}
		}
		if in.op == 'c' {
			in.expected = r.seen[in.key]
		}
		return []registerInput{in}
	}

	var in []registerInput
	for _, k := range rnd.Perm(r.keys)[:2+rnd.IntN(3)] {
		one := registerInput{op: "sscd"[rnd.IntN(4)], key: fmt.Sprint("k", k)}
		if one.op != 'd' {
			one.value = value
		}
		if one.op == 'c' {
			one.expected = r.seen[one.key]
		}
		in = append(in, one)
	}
	return in
}

// withExpiry adds expiring values to a client's next operations. Usually it gives a random quarter of the writes in the
// list a ttl. In 10% of the calls, it instead returns a single operation on briefKey.
func withExpiry(in []registerInput, value string, rnd *rand.Rand) []registerInput {
	expires := time.Now().Add(MinLease)
	switch n := rnd.IntN(200); {
	case n == 0:
		return []registerInput{{op: 's', key: briefKey, value: value, expires: expires}}
	case n < 8:
		return []registerInput{{op: 'c', key: briefKey, value: value, expires: expires}}
	case n < 20:
		return []registerInput{{op: 'g', key: briefKey}}
	}

	for i := range in {
		if writes := in[i].op == 's' || in[i].op == 'c'; writes && rnd.IntN(4) == 0 {
			in[i].expires = expires
		}
	}
	return in
}

// do runs a get or a batch of changes. If a call fails, outs may be shorter than in. The operations that have no output
// certainly had no effect.
func (r *recorder) do(t *testing.T, n *Node, in []registerInput) (outs []registerOutput, unknown bool) {
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Second)
	defer cancel()

	var err error
	if in[0].op == 'g' {
		err = n.Barrier(ctx)
		if err == nil {
			var value []byte
			var found bool
			value, found, err = n.Get(nil, []byte(in[0].key))
			if err == nil {
				if r.seen == nil {
					r.seen = make(map[string]string)
				}
				r.seen[in[0].key] = unpadded(value)
				return []registerOutput{{found: found, value: r.seen[in[0].key]}}, false
			}
		}
	} else {
		var results []change.Result
		results, err = n.ChangeAll(ctx, changesOf(in))
		for i, result := range results {
			outs = append(outs, registerOutput{failed: in[i].op == 'c' && !result.Set})
		}
	}

	e, isOurs := err.(*Error)
	switch {
	case err == nil:
	case isOurs && e.State == CodeOutcomeUnknown:
		for range in[len(outs):] {
			outs = append(outs, registerOutput{unknown: true})
		}
		return outs, true
	case !isOurs || (e.State != CodeUnavailable && e.State != CodeDiskFull):
		t.Errorf("%+v: got %s, want success, an unknown outcome, or an unavailable or full member", in, describe(err))
	}
	return outs, false
}

// padded expands a recorded value into the bytes that are written. A value that ends in +N is repeated to about N
// bytes.
func padded(value string) []byte {
	_, suffix, large := strings.Cut(value, "+")
	if !large {
		return []byte(value)
	}
	size, _ := strconv.Atoi(suffix)
	return bytes.Repeat([]byte(value+" "), 1+size/(len(value)+1))
}

// unpadded reverts padded. For damaged bytes, it returns a value that no client has written.
func unpadded(stored []byte) string {
	value, _, _ := bytes.Cut(stored, []byte(" "))
	if !bytes.Equal(stored, padded(string(value))) {
		return "damaged"
	}
	return string(value)
}

func changesOf(in []registerInput) (changes []change.Change) {
	for _, one := range in {
		c := change.Change{Key: []byte(one.key)}
		if one.op != 'd' {
			c.Value = padded(one.value)
		}
		if !one.expires.IsZero() {
			c.TTL = MinLease
		}
		if one.op == 'c' {
			c.Kind = change.CompareAndSet
			if one.expected != "" {
				c.Expected = padded(one.expected)
			}
		}
		changes = append(changes, c)
	}
	return changes
}

// echo records the commands that the members have applied, so that a test can propose them again as duplicates.
type echo struct {
	mu       sync.Mutex
	commands [][]byte
}

func (e *echo) keep(command []byte) {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.commands = append(e.commands, bytes.Clone(command))
}

// last returns one of the last 50 commands, or nil if there is none.
func (e *echo) last() []byte {
	e.mu.Lock()
	defer e.mu.Unlock()
	if len(e.commands) == 0 {
		return nil
	}
	return e.commands[len(e.commands)-1-rand.IntN(min(len(e.commands), 50))]
}

// TestLinearizable runs clients on three nodes while leaders are stopped and started again. Each command is proposed
// twice at once, and some are proposed again later. The history must be linearizable.
func TestLinearizable(t *testing.T) {
	t.Parallel()
	simulate(t, testLinearizable)
}

func testLinearizable(t *testing.T) {
	var echoed echo
	g := startGroup(t, 3, func(c *Config) {
		c.SnapshotEntries, c.CompactionOverhead = 200, 20
		c.test.proposeMore = 1
		c.test.applied = echoed.keep
	})
	c := startClients(t, g, need.Seed(t), 4)
	together := c.startTriples(need.Seed(t), 4)
	c.wg.Go(func() { c.repeat(&echoed) })

	for range 2 {
		bounceLeaderAfter(t, g, &c.mu, 600) // wait for 600 commands, many of which are duplicates
	}
	waitApplied(t, g.nodes[1], 100)

	checkHistory(t, c.end())
	together.check(t)
	g.agree()
}

// clients get and set a few keys through all members, and record the results.
type clients struct {
	t         *testing.T
	g         *group
	mu        sync.Mutex // guards g.nodes
	recorders []*recorder
	ctx       context.Context
	cancel    context.CancelFunc
	wg        sync.WaitGroup
}

func startClients(t *testing.T, g *group, seed uint64, keys int) *clients {
	return startRecorders(t, g, seed, slices.Repeat([]recorder{{keys: keys}}, 9))
}

// startRecorders starts a client for each recorder.
func startRecorders(t *testing.T, g *group, seed uint64, all []recorder) *clients {
	c := &clients{t: t, g: g, recorders: make([]*recorder, len(all))}
	c.ctx, c.cancel = context.WithCancel(context.Background())
	t.Cleanup(func() { c.end() }) // stop the clients even after t.Fatal
	clock := new(atomic.Int64)

	for i := range c.recorders {
		all[i].id = i
		all[i].clock = clock
		c.recorders[i] = &all[i]
		rnd := rand.New(rand.NewPCG(seed, uint64(i)))
		c.wg.Go(func() { c.recorders[i].run(c.ctx, t, func() *Node { return c.pick(rnd) }, rnd) })
	}
	return c
}

// pick returns a random running member.
func (c *clients) pick(rnd *rand.Rand) *Node {
	for {
		c.mu.Lock()
		n := c.g.nodes[rnd.Uint64N(uint64(len(c.g.configs)))+1]
		c.mu.Unlock()
		if n != nil {
			return n
		}
		time.Sleep(time.Millisecond)
	}
}

// whileStopped stops a member, calls the callback, and starts the member again.
func (c *clients) whileStopped(id uint64, then func()) {
	c.t.Helper()
	c.mu.Lock()
	n := c.g.nodes[id]
	delete(c.g.nodes, id)
	c.mu.Unlock()

	if err := n.Close(); err != nil {
		c.t.Error(err)
	}
	then()

	fresh, err := Start(c.g.configs[id])
	if err != nil {
		c.t.Fatal(err)
	}
	c.mu.Lock()
	c.g.nodes[id] = fresh
	c.mu.Unlock()
}

// repeat proposes applied commands again.
func (c *clients) repeat(e *echo) {
	rnd := rand.New(rand.NewPCG(need.Seed(c.g.t), 1))
	for tick := time.NewTicker(3 * time.Millisecond); c.ctx.Err() == nil; <-tick.C {
		if command := e.last(); command != nil {
			c.pick(rnd).raft.Propose(command, time.Second)
		}
	}
}

func (c *clients) end() []*recorder {
	c.cancel()
	c.wg.Wait()
	return c.recorders
}

// TestLinearizableDisks restores older copies of directories and replaces lost ones while clients are running. The
// history must be linearizable.
func TestLinearizableDisks(t *testing.T) {
	need.CIWithRace(t)
	t.Parallel()
	simulate(t, testLinearizableDisks)
}

func testLinearizableDisks(t *testing.T) {
	g := startGroup(t, 3, func(c *Config) { c.SnapshotEntries, c.CompactionOverhead = 200, 20 })
	d := &disks{group: g}
	c := startClients(t, g, need.Seed(t), 4)
	for round := range uint64(3 * *rounds) {
		leader := g.leader()
		one := memberInTurn(leader + round)
		two := nextMember(one)

		old := d.copyOf(one)
		waitApplied(t, g.nodes[two], 100)
		c.whileStopped(one, func() { d.putBack(one, old) })
		poll(t, "the member with the older copy is ready", g.nodes[one].Ready)

		waitApplied(t, g.nodes[two], 100)
		c.whileStopped(two, func() { d.empty(two) })
		d.replace(one, two)
		poll(t, "the member with the new directory is ready", g.nodes[two].Ready)
	}

	checkHistory(t, c.end())
	g.agree()
}

// bounceLeaderAfter stops the leader after a number of commands, and restarts it when the others have applied the same
// number again.
func bounceLeaderAfter(t *testing.T, g *group, mu *sync.Mutex, commands uint64) {
	waitApplied(t, g.nodes[g.leader()], commands)

	leader := g.leader()
	mu.Lock()
	n := g.nodes[leader]
	delete(g.nodes, leader)
	mu.Unlock()
	if err := n.Close(); err != nil {
		t.Error(err)
	}

	waitApplied(t, g.nodes[g.leader()], commands)
	fresh, err := Start(g.configs[leader])
	if err != nil {
		t.Fatal(err)
	}
	mu.Lock()
	g.nodes[leader] = fresh
	mu.Unlock()
}

func checkHistory(t *testing.T, recorders []*recorder) {
	var history []porcupine.Operation
	unknown := 0
	for _, r := range recorders {
		for _, op := range r.ops {
			if op.Output.(registerOutput).unknown {
				unknown++
			}
		}
		history = append(history, r.ops...)
	}

	t.Logf("%d operations, %d with an unknown outcome", len(history), unknown)
	switch porcupine.CheckOperationsTimeout(register.ToModel(), history, 10*time.Minute) {
	case porcupine.Illegal:
		t.Error("the history is not linearizable")
	case porcupine.Unknown:
		t.Error("the history could not be checked in time")
	}
}

// TestModelDetectsErrors checks that the model rejects histories that are not linearizable.
func TestModelDetectsErrors(t *testing.T) {
	op := func(client int, call, end int64, in registerInput, out registerOutput) porcupine.Operation {
		return porcupine.Operation{ClientId: client, Input: in, Call: call, Output: out, Return: end}
	}
	set := func(v string) registerInput { return registerInput{op: 's', key: "k", value: v} }
	get := registerInput{op: 'g', key: "k"}
	saw := func(v string) registerOutput { return registerOutput{found: true, value: v} }
	swap := func(from, to string) registerInput {
		return registerInput{op: 'c', key: "k", expected: from, value: to}
	}
	at := func(second int64) time.Time { return time.Unix(second, 0) }
	expiring := func(v string, second int64) registerInput {
		return registerInput{op: 's', key: "k", value: v, expires: at(second)}
	}

	for name, tc := range map[string]struct {
		legal   bool
		history []porcupine.Operation
	}{
		"stale read": {false, []porcupine.Operation{
			op(1, 0, 1, set("a"), registerOutput{}),
			op(1, 2, 3, set("b"), registerOutput{}),
			op(2, 4, 5, get, saw("a")),
		}},
		"applied twice": {false, []porcupine.Operation{
			op(1, 0, 1, set("a"), registerOutput{}),
			op(1, 2, 3, set("b"), registerOutput{}),
			op(2, 4, 5, get, saw("b")),
			op(2, 6, 7, get, saw("a")),
		}},
		"lost": {false, []porcupine.Operation{
			op(1, 0, 1, set("a"), registerOutput{}),
			op(2, 2, 3, get, registerOutput{}),
		}},
		"fine": {true, []porcupine.Operation{
			op(1, 0, 5, set("a"), registerOutput{}),
			op(2, 1, 2, get, registerOutput{}),
			op(2, 3, 4, get, saw("a")),
		}},
		"unknown, not seen": {true, []porcupine.Operation{
			op(1, 0, 99, set("a"), registerOutput{unknown: true}),
			op(2, 1, 2, get, registerOutput{}),
		}},
		"both win": {false, []porcupine.Operation{
			op(1, 0, 5, swap("", "a"), registerOutput{}),
			op(2, 0, 5, swap("", "b"), registerOutput{}),
		}},
		"one wins": {true, []porcupine.Operation{
			op(1, 0, 5, swap("", "a"), registerOutput{}),
			op(2, 0, 5, swap("", "b"), registerOutput{failed: true}),
		}},
		"none wins": {false, []porcupine.Operation{op(1, 0, 5, swap("", "a"), registerOutput{failed: true})}},
		"expired early": {false, []porcupine.Operation{
			op(1, 0, 1, expiring("a", 5), registerOutput{}),
			op(2, 2, 3, get, registerOutput{ended: at(4)}),
		}},
		"expired after a swap": {true, []porcupine.Operation{
			op(1, 0, 1, expiring("a", 5), registerOutput{}),
			op(1, 2, 3, swap("a", "b"), registerOutput{}),
			op(2, 4, 5, get, registerOutput{ended: at(5)}),
		}},
		"expired after a plain set": {false, []porcupine.Operation{
			op(1, 0, 1, expiring("a", 5), registerOutput{}),
			op(1, 2, 3, set("b"), registerOutput{}),
			op(2, 4, 5, get, registerOutput{ended: at(5)}),
		}},
		"expired despite a renewal": {false, []porcupine.Operation{
			op(1, 0, 1, expiring("a", 5), registerOutput{}),
			op(1, 2, 3, expiring("a", 9), registerOutput{}),
			op(2, 4, 5, get, registerOutput{ended: at(6)}),
		}},
		"back after the expiry": {false, []porcupine.Operation{
			op(1, 0, 1, expiring("a", 5), registerOutput{}),
			op(2, 2, 3, get, registerOutput{ended: at(6)}),
			op(2, 4, 5, get, saw("a")),
		}},
		"unknown, seen": {true, []porcupine.Operation{
			op(1, 0, 99, set("a"), registerOutput{unknown: true}),
			op(2, 1, 2, get, saw("a")),
		}},
	} {
		if got := porcupine.CheckOperations(register.ToModel(), tc.history); got != tc.legal {
			t.Errorf("the history %q is accepted: %v, want %v", name, got, tc.legal)
		}
	}
}

// TestDuplicateProposals proposes each command three times, and one of them again long after it was answered. The
// duplicates must have no effect.
func TestDuplicateProposals(t *testing.T) {
	t.Parallel()
	simulate(t, testDuplicateProposals)
}

func testDuplicateProposals(t *testing.T) {
	g := startGroup(t, 3, func(c *Config) { c.test.proposeMore = 2 })
	n := g.nodes[g.follower()]
	old := command.Append(nil, &command.Command{
		Kind: command.KindWrite, Origin: n.sess.origin, Seq: 1, Low: 1,
		Txn: command.Txn{Then: []command.Operation{put("k", "0")}},
	})

	for i := range 50 {
		mustSet(t, n, "k", fmt.Sprint(i))
		wantValue(t, n, "k", fmt.Sprint(i))
	}

	before := n.Status()
	for i := range 20 {
		from := n
		if i%2 == 1 {
			// Propose every second duplicate on the leader instead of on n. The third member cannot be used: the
			// command belongs to n, so the leader would refuse it from any other follower.
			from = g.nodes[g.leader()]
		}
		answer, err := from.raft.Propose(old, 5*time.Second)
		if err != nil {
			t.Fatal(err)
		}
		if result := <-answer; !result.Completed() {
			t.Fatal("the duplicate was dropped, or has timed out")
		}
	}

	if got := g.agree(); len(got) != 1 || got["k"] != "49" {
		t.Errorf("after the duplicates, the table has %q; want only k=49", got)
	}
	if hash := n.Status().StateHash; hash != before.StateHash {
		t.Errorf("after the duplicates, the state hash is %s; want %s", hash, before.StateHash)
	}
}
