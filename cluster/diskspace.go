package cluster

import (
	"sync/atomic"
	"time"
)

// Limits for the free disk space at the data directory, in bytes. Below freeForSets, this node refuses sets.
// Below freeForLog, it stops writing the log and keeps the rest for a snapshot, which makes it possible to free
// space.
const (
	freeForSets = 192 << 20
	freeForLog  = 96 << 20
)

// spaceGuard monitors the free disk space.
type spaceGuard struct {
	free    func() uint64 // returns the bytes that this user can write
	last    atomic.Uint64 // result of the last check
	closing <-chan struct{}
}

func newSpaceGuard(free func() uint64, closing <-chan struct{}) *spaceGuard {
	g := &spaceGuard{free: free, closing: closing}
	g.check()
	return g
}

// check updates the free disk space and reports whether the log may be written.
func (g *spaceGuard) check() bool {
	g.last.Store(g.free())
	return g.now() >= freeForLog
}

// now returns the free disk space in bytes as of the last check.
func (g *spaceGuard) now() uint64 { return g.last.Load() }

// wait blocks until the log may be written, or until the node closes. There is enough space for a last write.
func (g *spaceGuard) wait() {
	for g.now() < freeForLog {
		select {
		case <-time.After(10 * time.Millisecond):
		case <-g.closing:
			return
		}
	}
}
