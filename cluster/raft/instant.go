package raft

import (
	"sync"
	"time"
)

// instant is a time that goroutines share. Unlike a Unix time in an atomic integer, it keeps the reading of the
// monotonic clock, so a step of the wall clock does not change its age. The zero value is long ago.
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
