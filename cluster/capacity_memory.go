package cluster

import (
	"path/filepath"
	"runtime/metrics"
	"slices"
	"sync/atomic"
	"time"

	"github.com/rs/zerolog"

	"github.com/raftproxy/raftproxy/cluster/internal/command"
	"github.com/raftproxy/raftproxy/cluster/internal/raft"
	"github.com/raftproxy/raftproxy/cluster/internal/state"
	"github.com/raftproxy/raftproxy/internal/change"
	"github.com/raftproxy/raftproxy/shm"
)

// A process that exceeds its memory limit is killed, and would be killed again after each restart. Once one node has
// accepted a set, all members must apply it. So a node refuses a set if any member lacks the memory for it. Each member
// reports its memory in its status messages. The quota is a separate limit, which is configured for the whole group.

// processOverhead is the memory for the program, its threads and the kernel. The rest of a process's memory limit is
// divided as follows:
//
//   - The live keys may take a quarter. The shared memory segments that store them take up to 2.5 times that amount,
//     because a segment also holds overwritten values, and because two segments exist while the table is moved to a
//     larger segment.
//   - The Go heap gets what the segments leave, for sessions and for Raft.
const processOverhead = 32 << 20

// capacity tracks the memory for the table, on this node and on the other members.
type capacity struct {
	cfg    *Config
	id     raft.ID
	log    zerolog.Logger
	fsm    *state.Machine
	sess   *raftSession
	writer *shm.Writer
	reader *shm.Reader
	peers  *peers
	ready  *readiness

	least atomic.Pointer[leastCapacity] // set by updateLeast
	// leastKV is the smallest size that the KV has had since this node began to answer calls. The size does not include
	// the KV's history.
	leastKV atomic.Int64
}

// tableMemory returns the memory for live keys in a process with the given memory limit.
func tableMemory(process int64) int64 { return max(process-processOverhead, processOverhead/8) / 4 }

// segmentMemory returns the memory for all segments together.
func segmentMemory(process int64) int64 { return tableMemory(process) / 2 * 5 }

// HeapMemory returns the memory for the Go heap in a process with the given memory limit.
func HeapMemory(process int64) int64 {
	return max(process-processOverhead, processOverhead/2) - segmentMemory(process)
}

// maxQueueBytes is the size of a message queue in a process with enough memory. The largest possible log entry must fit
// into the queue.
const maxQueueBytes = 3 * uint64(HardMaxValueSize)

// queueBytes returns the size of each message queue, given the process's memory limit. There is one send queue per
// member, and one shared queue for all received messages.
func queueBytes(process int64) uint64 {
	if process == 0 {
		return maxQueueBytes
	}
	return min(maxQueueBytes, uint64(process/16))
}

// largestShare limits a single value to 1/largestShare of the table's memory. The same limit applies to the total size
// of all sets in flight. The limit is needed because a value is copied several times while it is replicated.
const largestShare = 8

// overloaded reports whether this node has no memory for more log entries. Entries stay in memory until they are
// applied, so they pile up while a full shared memory segment keeps them from being applied. An overloaded node drops
// incoming entries, and the leader resends them.
func (c *capacity) overloaded() bool {
	if c.cfg.Memory == 0 || !c.fsm.Stalled() {
		return false
	}
	live := []metrics.Sample{{Name: "/gc/heap/live:bytes"}}
	metrics.Read(live)
	return live[0].Value.Uint64() > uint64(HeapMemory(c.cfg.Memory)/2)
}

// leastCapacity describes the member with the least capacity for the table.
type leastCapacity struct {
	number    uint64
	available uint64 // bytes
	dead      int    // number of learners that count as dead

	ownShared uint64 // bytes for the table in this node's shared memory

	// outgrown maps member numbers to capacities, for the running voters whose capacity is too small for the current
	// table. These capacities limit only the caches.
	outgrown map[uint64]uint64
}

// unlimitedCapacity means that no limit is known.
const unlimitedCapacity = 1 << 62

// learnerTimeout is how long a learner may go without sending a status message before it counts as dead. The timeout is
// long enough for a restart.
const learnerTimeout = 30 * time.Second

// memoryCapacity returns the memory for the table under this process's memory limit.
func (c *capacity) memoryCapacity() uint64 {
	if c.cfg.Memory > 0 {
		return uint64(tableMemory(c.cfg.Memory))
	}
	return unlimitedCapacity
}

// available returns the memory for the table on this node, as status messages report it.
func (c *capacity) available() uint64 { return min(c.memoryCapacity(), c.sharedCapacity()) }

// sharedCapacity returns the shared memory for the table on this node.
func (c *capacity) sharedCapacity() uint64 {
	if !c.ready.serving() { // until then, the segment of the previous process takes space, too
		return unlimitedCapacity
	}
	return c.writer.Room()
}

// batchExcess is the amount by which a single ChangeAll command may exceed the capacity. This can happen because each
// of the command's changes is checked against the capacity separately.
var batchExcess = shm.Cost(manyOperations, manyBytes)

// updateLeast finds the member with the least capacity. It ignores dead learners, because the group never depends on a
// learner. It also ignores members whose capacity is far below the table's current size, such as a learner that comes
// back after the table has outgrown the learner's memory. Such members lag behind, and must not keep the other members
// from setting keys.
func (c *capacity) updateLeast() {
	least := leastCapacity{number: c.cfg.Number, available: c.memoryCapacity(), ownShared: c.sharedCapacity()}
	if members := c.peers.members(); members != nil {
		least.outgrown = make(map[uint64]uint64)
		live := slices.DeleteFunc(slices.Clone(members.Members), c.deadLearner)
		least.dead = len(members.Members) - len(live)

		taken := uint64(0)
		if u := c.fsm.Segment(); u != nil {
			taken = shm.Cost(uint64(u.Keys), u.Bytes) + uint64(c.fsm.KVSize().Total())
		}
		taken -= min(taken, batchExcess*uint64(len(live)))

		for _, m := range live {
			peer, ok := c.peers.get(m.ID)
			if !ok || m.ID == c.id || peer.Capacity == 0 {
				continue
			}
			keepsUp := peer.Capacity >= taken
			if !keepsUp && !peer.Blocked && m.Role != command.Learner && c.peers.reaches(m) {
				least.outgrown[m.Number] = peer.Capacity
			}
			if keepsUp && peer.Capacity < least.available {
				least.number = m.Number
				least.available = peer.Capacity
			}
		}
	}

	c.least.Store(&least)
	if c.ready.serving() {
		c.leastKV.Store(min(c.leastKV.Load(), c.fsm.KVSize().Live()))
	}
}

// deadLearner reports whether m is a learner other than this node, and has sent no status message for learnerTimeout.
func (c *capacity) deadLearner(m command.Member) bool {
	if m.Role != command.Learner || m.ID == c.id {
		return false
	}
	peer, ok := c.peers.get(m.ID)
	return !ok || time.Since(peer.at) > learnerTimeout
}

// check refuses a set that exceeds the quota, this node's shared memory, or the memory of a member. The state machine
// checks the quota again when it applies the set.
func (c *capacity) check(key, value []byte) *Error {
	_, pending := c.sess.load()
	return c.checkWithPending(key, value, pending)
}

// checkWithPending is like check, but the caller passes pending, the total size in bytes of the sets in flight.
func (c *capacity) checkWithPending(key, value []byte, pending int64) *Error {
	var used, before int64
	if u := c.fsm.Segment(); u != nil {
		used = command.Usage(uint64(u.Keys), u.Bytes)
	}

	size := int64(len(key) + len(value))
	after := command.Usage(1, uint64(size))
	quota := c.fsm.Limits().Quota
	overQuota := used+after > quota
	noSegment := c.segmentFull(pending + size)
	noMemory := c.checkMemory(size, pending)
	if !overQuota && !noSegment && noMemory == nil {
		return nil
	}

	// The set may still fit, if it replaces a value.
	if old, ok := c.reader.Get(nil, key); ok {
		before = command.Usage(1, uint64(len(key)+len(old)))
	}

	switch {
	case after <= before: // the table does not grow
		return nil
	case noMemory != nil:
		return noMemory
	case noSegment:
		return errNoSharedMemory()
	case used+after-before > quota:
		return errQuota(quota)
	}
	return nil
}

// checkAll is like check, but for several writes that take effect atomically. As in the state machine, each write must
// fit after the preceding writes have been applied.
func (c *capacity) checkAll(writes []change.Pair) *Error {
	_, pending := c.sess.load()
	return c.checkAllWithPending(writes, pending)
}

// checkAllWithPending is like checkAll, but the caller passes pending, the total size in bytes of the sets in flight.
func (c *capacity) checkAllWithPending(writes []change.Pair, pending int64) *Error {
	if len(writes) == 1 && writes[0].Value != nil {
		return c.checkWithPending(writes[0].Key, writes[0].Value, pending)
	}
	if size := int64(change.Size(writes)); size > manyBytes && !c.accepts(size) {
		return errValueNeedsMemory(size, c.least.Load())
	}

	growth := c.growth(writes)
	if growth == 0 {
		return nil
	}

	if err := c.checkMemory(0, pending+growth); err != nil {
		return err
	}
	if c.segmentFull(pending + growth) {
		return errNoSharedMemory()
	}

	u := c.fsm.Segment()
	quota := c.fsm.Limits().Quota
	if u != nil && command.Usage(uint64(u.Keys), u.Bytes)+growth > quota {
		return errQuota(quota)
	}
	return nil
}

// growth returns the peak increase in quota usage while writes are applied in order.
func (c *capacity) growth(writes []change.Pair) (most int64) {
	usage := make(map[string]int64, len(writes)) // usage of each key after the writes so far
	var more int64
	var old []byte

	for _, w := range writes {
		before, seen := usage[string(w.Key)]
		if !seen {
			var exists bool
			old, exists = c.reader.Get(old[:0], w.Key)
			if exists {
				before = command.Usage(1, uint64(len(w.Key)+len(old)))
			}
		}

		var after int64
		if w.Value != nil {
			after = command.Usage(1, uint64(len(w.Key)+len(w.Value)))
		}

		usage[string(w.Key)] = after
		more += after - before
		most = max(most, more)
	}
	return most
}

// hasMemory reports whether all members have enough memory for one command that creates the given number of keys. size
// is the total length of those keys and their values, in bytes.
func (c *capacity) hasMemory(keys int, size int64) bool {
	_, pending := c.sess.load()
	pending += int64(shm.Cost(uint64(keys), 0))
	return c.checkMemory(size, pending) == nil && !c.segmentFull(pending+size)
}

// checkKV refuses a KV transaction if a member lacks the memory for it, or if a lease that it grants would exceed the
// KV's quota. size is the total size of the transaction's keys and values. Whether the keys fit into the quota is
// checked by the state machine, not here.
func (c *capacity) checkKV(cost state.KVCost, size int64, urgent bool) *Error {
	used := c.fsm.KVSize()
	quota := c.fsm.Limits().EffectiveKVQuota()
	leases := used.Leases + cost.Leases
	mayUseReserve := urgent && leases <= quota+reserveBytes
	if cost.Leases > 0 && used.Keys+leases > quota && !mayUseReserve {
		return errKVQuota(quota)
	}

	more := cost.Keys + cost.Leases
	if more == 0 && c.accepts(size) {
		return nil
	}

	_, pending := c.sess.load()
	err := c.checkMemory(max(size, more), pending)
	if err == nil || !urgent {
		return err
	}

	// An urgent transaction may exceed the capacity by reserveBytes. The KV's history is not counted here, because urgent
	// writes make it grow and it has a limit of its own. After a restart with less memory, the KV's keys may already
	// exceed the capacity. In that case, the limit is the size of those keys (leastKV) plus reserveBytes.
	u := c.fsm.Segment()
	available := c.least.Load().available
	left := available - min(available, shm.Cost(uint64(u.Keys), u.Bytes))
	if used.Live()+more > max(int64(left), c.leastKV.Load())+reserveBytes {
		return err
	}
	return nil
}

// checkMemory refuses a set of size bytes if a member lacks the memory for it. pending is the size of this node's sets
// in flight.
func (c *capacity) checkMemory(size, pending int64) *Error {
	u := c.fsm.Segment()
	least := c.least.Load()
	if u == nil || least == nil {
		return nil
	}

	// Assume that each of the other members accepts writes of the same size concurrently.
	together := uint64(size+pending) * uint64(max(1, len(c.fsm.Members().Members)-least.dead))
	table := shm.Cost(uint64(u.Keys)+1, u.Bytes+together)
	heap := uint64(c.fsm.KVSize().Total() + c.fsm.LeaseMemory())

	switch {
	case table+heap > least.available:
		return errNoMemory(least)
	case !c.accepts(size):
		return errValueNeedsMemory(size, least)
	}
	return nil
}

// accepts reports whether all members have enough memory to replicate a value of size bytes.
func (c *capacity) accepts(size int64) bool {
	least := c.least.Load()
	return least == nil || uint64(size) <= least.available/largestShare
}

// shmReserve is the shared memory that is kept free for deletes, and for sets that other members accept concurrently.
const shmReserve = 1 << 20

// segmentFull reports whether this node's shared memory has no space for size more bytes.
func (c *capacity) segmentFull(size int64) bool {
	u := c.fsm.Segment()
	if u == nil {
		return false
	}

	need := shm.Cost(uint64(u.Keys)+1, u.Bytes+uint64(size)) + shmReserve
	if c.writer.HasRoom(need, u.Used) {
		return false
	}
	shm.Reclaim()
	return true
}

// warnSmall logs a warning if this node lacks the capacity for a table as large as the quota. That is common in
// containers, which often get only 64 MiB of shared memory. warnSmall returns the quota that it has checked. The caller
// passes that result as checked in the next call, so that the warning is not repeated until the quota changes.
func (c *capacity) warnSmall(checked int64) int64 {
	quota := c.fsm.Limits().Quota
	if quota == checked || !c.ready.serving() { // the group's quota is not known before calls are answered
		return checked
	}

	most := quota
	if available := tableMemory(c.cfg.Memory); c.cfg.Memory > 0 && available < quota {
		c.log.Warn().Int64("memory_mib", c.cfg.Memory>>20).Int64("wanted_mib", (4*quota+processOverhead)>>20).
			Int64("room_mib", available>>20).
			Msg("the memory limit is too low for the quota: writes will be refused before the table reaches its quota")
		most = available
	}

	if available := c.writer.Room(); available < uint64(most) {
		c.log.Warn().Str("path", c.cfg.ShmPath).Uint64("free_mib", shm.Free(filepath.Dir(c.cfg.ShmPath))>>20).
			Int64("wanted_mib", 2*most>>20).
			Msg("shared memory may be too small for the quota")
	}
	return quota
}
