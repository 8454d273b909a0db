package state

import (
	"bytes"
	"slices"
	"sort"
)

// feedReader is a position in a buffer of the Feed.
type feedReader struct {
	feed   *Feed
	buffer feedBuffer
	at     int // index of the current change

	order    *commandOrder
	last     map[string]int // for each prefix so far, the index of its last change in order
	keysRead int            // for tests
}

// commandOrder has the changes of a large command in the order of their keys. It is immutable, so readers share it.
type commandOrder struct {
	buffer      uint64 // feedBuffer.number
	first, last int    // indexes in the buffer
	changes     []int  // indexes in the buffer
}

// covers reports whether o, which may be nil, includes the current change of a reader.
func (o *commandOrder) covers(r *feedReader) bool {
	return o != nil && o.buffer == r.buffer.number && o.first <= r.at && r.at <= o.last
}

// shortScan is the number of changes that later compares before it uses a commandOrder.
const shortScan = 16

// later implements history.Change.Later for the current change.
func (r *feedReader) later(prefix []byte) bool {
	for next := r.at + 1; r.buffer.continues(next); next++ {
		if bytes.HasPrefix(r.key(next), prefix) {
			return true
		}
		if next-r.at == shortScan {
			return r.lastWith(prefix) > r.at
		}
	}
	return false
}

func (r *feedReader) key(i int) []byte {
	r.keysRead++
	return r.buffer.change(i).Key
}

// lastWith returns the index of the last change of the current command whose key has a prefix, or 0 if none has.
func (r *feedReader) lastWith(prefix []byte) int {
	if !r.order.covers(r) {
		r.order, r.last = r.sortCommand(), map[string]int{}
	}
	last, known := r.last[string(prefix)]
	if known {
		return last
	}
	found := r.order.changes
	found = found[sort.Search(len(found), func(i int) bool { return bytes.Compare(r.key(found[i]), prefix) >= 0 }):]
	found = found[:sort.Search(len(found), func(i int) bool { return !bytes.HasPrefix(r.key(found[i]), prefix) })]
	if len(found) > 0 {
		last = slices.Max(found)
	}
	r.last[string(prefix)] = last
	return last
}

// sortCommand returns the order of the current command, at least from the current change on.
func (r *feedReader) sortCommand() *commandOrder {
	if o := r.feed.order.Load(); o.covers(r) {
		return o
	}
	o := &commandOrder{buffer: r.buffer.number, first: r.at}
	for i := r.at; i == r.at || r.buffer.continues(i); i++ {
		o.changes, o.last = append(o.changes, i), i
	}
	slices.SortFunc(o.changes, func(a, b int) int { return bytes.Compare(r.key(a), r.key(b)) })
	r.feed.order.Store(o)
	return o
}
