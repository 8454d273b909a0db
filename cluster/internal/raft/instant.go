package raft

import (
	"sync"
	"time"
)

// instant is a time.Time that is safe for concurrent use. Unlike a Unix time in an atomic integer, it keeps the
// monotonic clock reading, so its age does not change when the wall clock jumps. The zero value is a time in the
// distant past.
type instant struct {
	mu sync.Mutex
	at time.Time
}

func (i *instant) store(at time.Time) {
	i.mu.Lock()
	defer i.mu.Unlock()
	i.at = at
}

func (i *instant) load() time.Time {
	i.mu.Lock()
	defer i.mu.Unlock()
	return i.at
}

func (i *instant) age() time.Duration { return time.Since(i.load()) }
