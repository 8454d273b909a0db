package cluster

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/raftproxy/raftproxy/cluster/internal/command"
	"github.com/raftproxy/raftproxy/cluster/internal/state"
	"github.com/raftproxy/raftproxy/internal/change"
	"github.com/raftproxy/raftproxy/shm"
)

// Anonymous traffic can create expiring values: a rate limiter creates counters, and a login form creates sessions or
// codes. To keep such traffic from filling the table, 10% of the capacity is reserved for flags and leases. Only the
// proposing node enforces this reserve, because members of all versions must apply a command in the same way.
//
// The total size of the counters is known, so counters may use 90% of the space that other keys leave free. The total
// size of the remaining expiring values is not known, so their bytes are counted among those other keys. If the 90%
// rule applied to these values too, each new value would reduce the reserve, until almost nothing was left. So these
// values must instead leave 10% of the whole capacity free.

// footprint is the count and the total size of a set of expiring keys.
type footprint struct{ keys, keyBytes, valueBytes int64 }

func (f footprint) plus(g footprint) footprint {
	return footprint{f.keys + g.keys, f.keyBytes + g.keyBytes, f.valueBytes + g.valueBytes}
}

func (f footprint) minus(g footprint) footprint {
	return footprint{f.keys - g.keys, f.keyBytes - g.keyBytes, f.valueBytes - g.valueBytes}
}

func (f footprint) quota() int64 {
	return command.Usage(uint64(f.keys), uint64(f.keyBytes+f.valueBytes))
}

func (f footprint) segment() int64 {
	return int64(shm.Cost(uint64(f.keys), uint64(f.keyBytes+f.valueBytes)))
}

func (f footprint) memory() int64 { return f.segment() + state.LeaseCost(f.keys, f.keyBytes) }

// footprintOf returns the footprint that a change would have if its key were new.
func footprintOf(c *change.Change) footprint {
	value := len(c.Value)
	if c.Kind == change.Add {
		var digits [20]byte
		value = len(strconv.AppendInt(digits[:0], c.Amount, 10))
	}
	return footprint{1, int64(len(c.Key)), int64(value)}
}

// budget is a limit on the table's size, together with the current usage. Both are in bytes.
type budget struct {
	used, limit int64
	cost        func(footprint) int64
	code        string // SQLSTATE of a refusal
	member      uint64 // the member that has this limit
}

// budgets returns the budgets for three limits: the quota, the memory of the member with the least memory, and this
// node's shared memory.
func (c *capacity) budgets() (quota, memory, shared budget) {
	var table footprint
	if u := c.fsm.Segment(); u != nil {
		table = footprint{keys: int64(u.Keys), valueBytes: int64(u.Bytes)}
	}
	least := c.least.Load()
	if least == nil {
		least = &leastCapacity{available: unlimitedCapacity, ownShared: unlimitedCapacity}
	}
	heap := c.fsm.KVSize().Total() + c.fsm.LeaseMemory()

	quota = budget{table.quota(), c.fsm.Limits().Quota, footprint.quota, CodeQuota, 0}
	memory = budget{table.segment() + heap, int64(least.available), footprint.memory, CodeNoMemory, least.number}
	shared = budget{table.segment() + shmReserve, int64(least.ownShared), footprint.segment, CodeDiskFull, c.cfg.Number}
	return quota, memory, shared
}

// memoryUsed returns the used fraction of the memory or of the shared memory, whichever is higher.
func (c *capacity) memoryUsed() float64 {
	_, memory, shared := c.budgets()
	return max(memory.fraction(), shared.fraction())
}

func (b budget) fraction() float64 { return float64(b.used) / float64(max(1, b.limit)) }

// tenth returns the bytes that new counters must leave free. That is 10% of the space that would be free without the
// existing expiring values, whose footprint the caller passes.
func (b budget) tenth(expiring footprint) int64 { return max(0, b.limit-b.used+b.cost(expiring)) / 10 }

// reserve returns the bytes that must remain free after a change.
func (b budget) reserve(expiring footprint, c *change.Change) int64 {
	if c.Expires() {
		return b.limit / 10
	}
	return b.tenth(expiring)
}

// allows reports whether the budget would still have reserve bytes free after adding the keys that more describes.
func (b budget) allows(reserve int64, more footprint) bool {
	return b.used+b.cost(more) <= b.limit-reserve
}

// newExpiring tracks the expiring values that this node has admitted, but not applied yet.
type newExpiring struct {
	// turn is a channel of capacity 1 that serves as a lock. A call holds the lock until its values are admitted, even
	// while it waits. Otherwise a large statement could wait forever while small statements overtake it.
	turn chan struct{}

	mu       sync.Mutex
	inFlight footprint
	fewer    chan struct{} // closed when inFlight decreases; nil if no call waits
}

// growsExpiring reports whether c would either create an expiring value, or enlarge a value while setting its ttl. It
// judges by this node's replica of the table. first is true if c is the first change of its command.
func (t *table) growsExpiring(c *change.Change, first bool) bool {
	if c.Kind == change.Add {
		return c.TTL != 0 && t.Length(c.Key) == 0
	}
	if !c.Expires() {
		return false
	}

	grows := len(c.Value) > t.Length(c.Key) || !t.exists(c.Key)
	// A compare-and-swap that is going to fail, such as an attempt to renew an expired session, needs no space. The
	// failure can be predicted only for the first change of a command, because the condition of a later change may depend
	// on the changes before it.
	if grows && first && c.Kind == change.CompareAndSet {
		value, found := t.reader.Get(nil, c.Key)
		return found == (c.Expected != nil) && bytes.Equal(value, c.Expected)
	}
	return grows
}

// needsNoSpace reports whether a change deletes its key, or overwrites the existing value with one that is not longer.
func (t *table) needsNoSpace(c *change.Change) bool {
	if c.Kind != change.Set && c.Kind != change.CompareAndSet {
		return false
	}
	return c.Value == nil || (len(c.Value) > 0 && len(c.Value) <= t.Length(c.Key))
}

func (t *table) exists(key []byte) bool {
	if t.Length(key) > 0 { // this avoids a copy of the value
		return true
	}
	_, found := t.reader.Get(nil, key)
	return found
}

// admitExpiring returns how many of the leading changes may be proposed. It stops at the first expiring value that does
// not fit, and returns an error if that is the very first change. After the admitted changes have been applied, the
// caller must pass taken to releaseExpiring.
//
// If a value fails to fit only because of other values in flight, admitExpiring waits until those values are applied.
// They may turn out to need less space than estimated, for example if they all have the same key.
func (t *table) admitExpiring(ctx context.Context, changes []change.Change) (size int, taken footprint, err *Error) {
	creates := false
	for i := 0; i < len(changes) && !creates; i++ {
		creates = t.growsExpiring(&changes[i], i == 0)
	}
	if !creates {
		return len(changes), taken, nil
	}

	n := &t.newExpiring
	select {
	case n.turn <- struct{}{}:
		defer func() { <-n.turn }()
	case <-ctx.Done():
		return 0, footprint{}, t.proposer.errNotProposed(whyEnded(ctx))
	}

	for {
		n.mu.Lock()
		size, taken, err = t.fittingExpiring(changes, n.inFlight)
		waits := size == 0 || (size < len(changes) && t.fitLater(changes, n.inFlight))
		if !waits || err != nil {
			n.inFlight = n.inFlight.plus(taken)
			n.mu.Unlock()
			return size, taken, err
		}
		if n.fewer == nil {
			n.fewer = make(chan struct{})
		}
		fewer := n.fewer
		n.mu.Unlock()

		select {
		case <-fewer:
		case <-ctx.Done():
			return 0, footprint{}, t.proposer.errNotProposed(whyEnded(ctx))
		}
	}
}

// checkExpiring returns an error if the expiring values among the writes of a transaction exceed their share. Like
// ChangeAll, it waits for an eviction. It reserves no space, because the transaction may stay open for any time.
func (t *table) checkExpiring(ctx context.Context, writes []change.Pair) *Error {
	var waited time.Duration
	for {
		c, refused := t.firstOverBudget(writes)
		if refused == nil {
			return nil
		}
		if t.evictor.awaitEviction(ctx, &c, refused, &waited) {
			continue
		}
		if cause := whyEnded(ctx); errors.Is(cause, context.Canceled) {
			return errCancelled(cause)
		}
		return t.evictor.markEvictable(&c, refused)
	}
}

// firstOverBudget returns the first expiring value among writes that does not fit, and the reason.
func (t *table) firstOverBudget(writes []change.Pair) (change.Change, *Error) {
	if !slices.ContainsFunc(writes, func(w change.Pair) bool { return w.TTL != 0 }) {
		return change.Change{}, nil
	}
	quota, memory, shared := t.capacity.budgets()
	caches := prefixesOf(t.evictor.cacheRecords())

	var growth footprint
	counted := map[string]footprint{} // a row trigger may write the same key many times
	for _, w := range writes {
		c := w.Set()
		if !t.growsExpiring(&c, false) {
			continue
		}
		one := footprintOf(&c)
		growth = growth.plus(one).minus(counted[string(c.Key)])
		counted[string(c.Key)] = one

		for _, b := range [...]budget{quota, memory, shared} {
			if refused := caches.refuseCached(b, &c, growth); refused != nil {
				return c, refused
			}
			if !b.allows(b.reserve(footprint{}, &c), growth) {
				return c, errExpiringOverBudget(b)
			}
		}
	}
	return change.Change{}, nil
}

// fitLater reports whether all changes are sets that would fit into one command once the values in flight are gone. It
// returns false if no values are in flight.
func (t *table) fitLater(changes []change.Change, inFlight footprint) bool {
	if inFlight.keys == 0 || !onlySets(changes) {
		return false
	}
	size, _, _ := t.fittingExpiring(changes, footprint{})
	return size == len(changes)
}

// fittingExpiring is like admitExpiring, but returns 0 and no error instead of waiting.
func (t *table) fittingExpiring(changes []change.Change, inFlight footprint) (size int, taken footprint, _ *Error) {
	quota, memory, shared := t.capacity.budgets()
	keys, keyBytes := t.fsm.ExpiringSize()
	expiring := footprint{keys, keyBytes, keys} // further digits of the sums count like other keys
	members := int64(max(1, len(t.fsm.Members().Members)))
	caches := prefixesOf(t.evictor.cacheRecords()) // only once, because both checks below must agree

	growth := inFlight // an upper bound, as if each change that may need space created a key
	for i := range changes {
		if t.needsNoSpace(&changes[i]) {
			continue
		}
		one := footprintOf(&changes[i])
		growth = growth.plus(one)
		if !t.growsExpiring(&changes[i], i == 0) {
			continue
		}

		admitted := inFlight.plus(taken).plus(one)
		for _, b := range [...]budget{quota, memory, shared} {
			if i == 0 {
				if refused := caches.refuseCached(b, &changes[i], one); refused != nil {
					return 0, taken, refused
				}
			}
			reserve := b.reserve(expiring, &changes[i])
			if i == 0 && !b.allows(reserve, one) {
				return 0, taken, errExpiringOverBudget(b)
			}
			// A member cannot see the values that other members have in flight. So each member limits its own values in flight
			// to an equal share of the reserve. That way, the values in flight on all members together cannot exceed the
			// reserve.
			tooManyAtOnce := admitted.keys > 1 && b.cost(admitted) > reserve/members
			if tooManyAtOnce || !b.allows(reserve, growth) || caches.refuseCached(b, &changes[i], growth) != nil {
				return i, taken, nil
			}
		}
		taken = taken.plus(one)
	}
	return len(changes), taken, nil
}

// releaseExpiring records that admitted values are no longer in flight.
func (t *table) releaseExpiring(taken footprint) {
	if taken.keys == 0 {
		return
	}
	n := &t.newExpiring
	n.mu.Lock()
	defer n.mu.Unlock()
	n.inFlight = n.inFlight.minus(taken)
	if n.fewer != nil {
		close(n.fewer)
		n.fewer = nil
	}
}

func errExpiringOverBudget(b budget) *Error {
	what := fmt.Sprintf("the memory of member %d", b.member)
	remedy := "add memory to that member"
	var cause error
	switch b.code {
	case CodeQuota:
		what = fmt.Sprintf("the quota of %d bytes", b.limit)
		remedy = "raise the quota with raftproxy config set quota"
		cause = quotaError{LimitQuota, b.limit}
	case CodeDiskFull:
		what = fmt.Sprintf("the shared memory of member %d", b.member)
		remedy = "increase that member's shared memory"
	}

	return &Error{
		State:   b.code,
		Message: "expiring raftable values have used up their share of " + what,
		Detail:  notApplied,
		Hint: "Existing counters still count, and existing values can be replaced unless they grow. New keys fit when " +
			"others expire. To store more, use a shorter ttl, or " + remedy + ". " +
			"If the values are a cache, let the group evict them with raftproxy cache add PREFIX.",
		Err: cause,
	}
}
