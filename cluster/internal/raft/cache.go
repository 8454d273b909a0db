package raft

import (
	"slices"
	"sync"

	pb "github.com/lni/dragonboat/v4/raftpb"
)

// The cache holds at most cacheEntries log entries, with a total size of at most cacheBytes. Older entries are read
// from disk, at most oldPortion bytes or oldRecords records at a time. Records are limited as well as bytes because
// even a small write gets its own record, which occupies a whole page.
const (
	cacheBytes   = 8 << 20
	cacheEntries = 1 << 14
	oldPortion   = 1 << 20
	oldRecords   = 512
)

// entryCache holds a contiguous range of the newest log entries. The leader needs each entry again to send it to every
// other member, and reading the entries from disk would delay its heartbeats.
type entryCache struct {
	mu      sync.Mutex
	entries []pb.Entry
	size    uint64 // size of the entries in bytes
}

// add caches entries that were written to the log. It first discards all cached entries whose index is at least that of
// the first new entry.
func (c *entryCache) add(entries []pb.Entry) {
	c.mu.Lock()
	defer c.mu.Unlock()

	kept := uint64(0)
	if len(c.entries) > 0 {
		kept = entries[0].Index - c.entries[0].Index
	}
	if kept > uint64(len(c.entries)) { // avoid a gap
		kept = 0
	}
	c.remove(int(kept), len(c.entries))

	for i := range entries {
		c.entries = append(c.entries, entries[i])
		c.size += uint64(entries[i].SizeUpperLimit())
		for c.size > cacheBytes || len(c.entries) > cacheEntries {
			c.remove(0, len(c.entries)/4+1) // removing them one by one would move the others each time
		}
	}
}

// remove removes c.entries[from:to] from the cache.
func (c *entryCache) remove(from, to int) {
	for i := from; i < to; i++ {
		c.size -= uint64(c.entries[i].SizeUpperLimit())
	}
	c.entries = slices.Delete(c.entries, from, to)
}

func (c *entryCache) clear() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.entries = nil
	c.size = 0
}

// read serves logStore.IterateEntries from the cache. ok is false unless all requested entries are cached.
func (c *entryCache) read(to []pb.Entry, size, low, high, maxSize uint64) (_ []pb.Entry, _ uint64, ok bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(c.entries) == 0 || low < c.entries[0].Index || high > c.entries[0].Index+uint64(len(c.entries)) || low >= high {
		return to, size, false
	}

	for _, e := range c.entries[low-c.entries[0].Index:][:high-low] {
		to = append(to, e)
		size += uint64(e.SizeUpperLimit())
		if maxSize > 0 && size > maxSize {
			break
		}
	}
	return to, size, true
}
