package shm

import (
	"runtime"
	"sync"
)

// OnShortage lets the writer ask for the memory of p. If p belongs to a generation that has been replaced, and the
// writer has no space, it calls drop once, beginning with the oldest generation. drop must remove the caller's
// references to p, to its iterators and to its keys and values. It runs on the writer's goroutine, so it must not
// block. p stays valid for as long as it is referenced.
//
// Call stop when p is no longer needed. It may be called repeatedly, and does not wait for a call of drop that the
// writer is about to make. OnShortage has no effect outside of the writer's process.
func (p *Picture) OnShortage(drop func()) (stop func()) {
	all := p.m.holders
	if all == nil {
		return func() {}
	}
	h := &holder{p.m.hdr.generation, drop}
	runtime.KeepAlive(p)

	all.mu.Lock()
	defer all.mu.Unlock()
	if all.set == nil {
		all.set = map[*holder]struct{}{}
	}
	all.set[h] = struct{}{}

	return func() {
		all.mu.Lock()
		defer all.mu.Unlock()
		delete(all.set, h)
	}
}

// holder is a reader that drops its picture on request.
type holder struct {
	generation uint64
	drop       func()
}

// holders are the readers that have called OnShortage.
type holders struct {
	current uint64 // the writer's generation, whose readers need no additional memory; only the writer uses this field

	mu  sync.Mutex
	set map[*holder]struct{}
}

// evictOldest asks the readers of the oldest replaced generation to drop their pictures. It reports whether there were
// any.
func (all *holders) evictOldest() bool {
	var evicted []*holder
	oldest := all.current

	all.mu.Lock()
	for h := range all.set {
		oldest = min(oldest, h.generation)
	}
	for h := range all.set {
		if h.generation == oldest && oldest < all.current {
			evicted = append(evicted, h)
			delete(all.set, h)
		}
	}
	all.mu.Unlock()

	for _, h := range evicted {
		h.drop()
	}
	return len(evicted) > 0
}
