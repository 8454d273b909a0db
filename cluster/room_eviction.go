package cluster

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/raftproxy/raftproxy/cluster/internal/command"
	"github.com/raftproxy/raftproxy/cluster/raft"
	"github.com/raftproxy/raftproxy/internal/change"
)

// The leader evicts an expiring value of a cache by ending its lease. That is the command of a normal expiry, so
// members of all versions apply an eviction in the same way.
//
// Values compete with values of a similar size: the victims are the oldest values of the size class that takes the most
// room. So a flood of pages evicts pages, and leaves locks and counters alone.
//
// If the eviction lags, cached values are refused first, and other values wait for it.

// These are percentages of the fullest budget. Alerts begin above 80, and other expiring values are refused at 90.
const (
	evictAbove  = 65
	evictUntil  = 60
	refuseLarge = 75 // for the class of the largest values
	refuseSmall = 85
)

// classLimits has the longest value of each size class but the last.
var classLimits = [...]int64{256, 1 << 10, 4 << 10, 16 << 10}

const classes = len(classLimits) + 1

// classFloors has the percentage below which a class loses nothing. If other keys take more than evictUntil, each class
// shrinks to its floor. The tiny values keep more, because locks and limits share their class with an index entry for
// each cached page.
var classFloors = [classes]int64{3, 1, 1, 1, 1}

// largestClass returns the class that takes the most room, of those that exceed their floors by more than a margin in
// percent. It returns -1 if there is none.
func (b budget) largestClass(sizes [classes]int64, margin int64) (largest int) {
	largest = -1
	for class, size := range sizes {
		if size > b.percent(classFloors[class]+margin) && (largest < 0 || size > sizes[largest]) {
			largest = class
		}
	}
	return largest
}

// classOf returns the size class of one value.
func classOf(one footprint) int {
	class, _ := slices.BinarySearch(classLimits[:], one.valueBytes)
	return class
}

func (b budget) percent(n int64) int64 { return b.limit / 100 * n }

// fullest returns the budget with the highest used fraction, as any member sees it.
func (c *capacity) fullest() budget {
	fullest, memory, shared := c.budgets()
	if len(c.fsm.Members().Members) > 1 { // the others count this node's shared memory as memory
		memory.limit = min(memory.limit, shared.limit)
	}
	for _, b := range [...]budget{memory, shared} {
		if b.fraction() > fullest.fraction() {
			fullest = b
		}
	}
	return fullest
}

// evictionIsDue reports whether the group has a cache, and is too full.
func (t *table) evictionIsDue() bool {
	if !t.fsm.Any(command.SpaceRecords, cachesBegin, cachesEnd) {
		return false
	}
	b := t.capacity.fullest()
	return b.used > b.percent(evictAbove)
}

// evict evicts values until the fullest budget is at evictUntil. It stops after an error, and expire calls it again.
func (n *Node) evict(ctx context.Context, leader *raft.Leadership) {
	// A command has no effect if a cache was removed after this moment.
	records := n.table.cacheRecords()
	var unchanged []command.Condition
	for _, one := range records {
		unchanged = append(unchanged, command.Condition{
			Target: command.ModRevision, Relation: command.Equal, Number: one.ModRevision(),
			Space: command.SpaceRecords, Key: one.Key(),
		})
	}

	began := time.Now()
	ends, enough := n.table.victims(prefixesOf(records), n.capacity.fullest())
	search := time.Since(began)

	for len(ends) > 0 {
		size := counterBatch
		if b := n.capacity.fullest(); b.used > b.percent(refuseLarge) { // slow commits limit the rate
			size = expiryBatch / 2 // a key may count twice: see state.Machine.Expired
		}
		batch := ends[:min(size, len(ends))]
		ends = ends[len(batch):]

		if !n.transactAsLeader(ctx, leader, &command.Txn{If: unchanged, Then: batch}) {
			return
		}
		n.table.caches.evictions.Add(uint64(len(batch)))
	}

	if !enough {
		n.restFromEviction(ctx, restFactor*search)
	}
}

// restFromEviction pauses after other keys have filled the table, because searching again at once would waste a core.
// The pause ends early if the table has grown by as much as a normal eviction frees.
func (n *Node) restFromEviction(ctx context.Context, pause time.Duration) {
	const growth = (evictAbove - evictUntil) / 100.0
	before := n.capacity.fullest().fraction()
	for end := time.Now().Add(pause); time.Now().Before(end) && ctx.Err() == nil; sleep(ctx, expiryInterval) {
		if n.capacity.fullest().fraction() > before+growth {
			return
		}
	}
}

// victims returns the operations that bring a budget down to evictUntil, and reports whether they free enough room.
func (t *table) victims(all prefixes, b budget) (ends []command.Operation, enough bool) {
	type candidate struct {
		lease, renewal uint64
		cost           int64
	}
	var oldest [classes][]candidate
	var sizes [classes]int64
	excess := b.used - b.percent(evictUntil)

	for lease, size := range t.cachedValues(all) {
		class, cost := classOf(size), b.cost(size)
		if sizes[class] < excess { // later values are never needed
			oldest[class] = append(oldest[class], candidate{lease.ID, lease.Renewal, cost})
		}
		sizes[class] += cost
	}

	for excess > 0 {
		class := b.largestClass(sizes, 0)
		if class < 0 {
			return ends, false
		}
		victim := oldest[class][0]
		oldest[class] = oldest[class][1:]
		sizes[class] -= victim.cost
		excess -= victim.cost
		ends = append(ends, command.Operation{Op: command.OpRevoke, Lease: victim.lease, Renewal: victim.renewal})
	}
	return ends, true
}

// cache reports whether a change writes an expiring value under the prefix of a cache.
func (all prefixes) cache(c *change.Change) bool {
	expires := c.Expires() || (c.Kind == change.Add && c.TTL != 0)
	return expires && all.cover(string(c.Key))
}

// errNotCached is the cause of refusals that only lead to a cache miss, and need no alert.
var errNotCached = errors.New("the value was not cached")

// refuseCached returns an error if c creates or enlarges a cached value, and the eviction lags too much for that.
// growth is the room that c and the changes before it need.
func (all prefixes) refuseCached(b budget, c *change.Change, growth footprint) *Error {
	if len(all) == 0 {
		return nil
	}
	limit := int64(refuseSmall)
	isLarge := classOf(footprintOf(c)) == classes-1
	if isLarge {
		limit = refuseLarge
	}
	if b.used+b.cost(growth) <= b.percent(limit) || !all.cache(c) {
		return nil
	}

	e := errNoRoomForCounters(b)
	e.Hint = "The cache makes room by evicting, so try again later. If this continues, other keys fill the table: " +
		"run raftproxy status."
	if isLarge {
		e.Err = errNotCached
	}
	return e
}

const (
	evictionPollInterval = 10 * time.Millisecond // pause after which a waiting change is checked again
	// evictionWaitLimit limits the pauses of a call. The leader may see no need to evict, for example if it ignores a
	// member that has returned with too little memory.
	evictionWaitLimit = 4 * time.Second
)

// awaitEviction reports whether a refused change should be checked again, because the eviction is about to make room.
// It pauses before that, and adds the time to waited. So a flood of cached values that outruns the eviction can delay
// a login, but not fail it.
func (t *table) awaitEviction(ctx context.Context, c *change.Change, refused *Error, waited *time.Duration) bool {
	if !lacksRoom(refused) || *waited >= evictionWaitLimit || !t.evictionIsDue() || !t.leaderMayEvict() {
		return false
	}
	if prefixesOf(t.cacheRecords()).cache(c) {
		return false
	}

	b := t.capacity.fullest()
	const tolerance = 0.02
	var sizes [classes]int64
	for class, size := range t.survey(tolerance).classes {
		sizes[class] = b.cost(size)
	}
	if b.largestClass(sizes, 1) < 0 { // a class near its floor frees too little to wait for
		return false
	}
	sleep(ctx, evictionPollInterval)
	*waited += evictionPollInterval
	return ctx.Err() == nil
}

// leaderMayEvict reports false if this node has long been without a leader, or the leader's version does not evict.
func (t *table) leaderMayEvict() bool {
	peer, known := t.peers.get(t.proposer.raft.Leader().ID)
	return !t.proposer.leaderless() && (!known || peer.Evicts)
}
