package raft

import (
	"slices"
	"sync"

	pb "github.com/lni/dragonboat/v4/raftpb"
)

// The cache keeps at most cacheEntries log entries with at most cacheBytes. Older entries are read from disk, up to
// oldPortion bytes or oldRecords records at a time: a small write has a record of its own, which fills a page.
const (
	cacheBytes   = 8 << 20
	cacheEntries = 1 << 14
	oldPortion   = 1 << 20
	oldRecords   = 512
)

// entryCache holds the newest entries of the log, without a gap. The leader sends each entry to all other members, and
// while it reads entries from disk, heartbeats wait.
type entryCache struct {
	mu      sync.Mutex
	entries []pb.Entry
	size    uint64 // size of the entries in bytes
}

// add adds entries that were written to the log. They replace all cached entries that have the same index or a higher
// one.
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

// remove removes the cached entries with the positions from <= i < to.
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

// read implements logStore.IterateEntries for cached entries. ok is false unless all of them are cached.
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
