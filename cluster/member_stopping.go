package cluster

import (
	"sync"
	"time"
)

// Stop is the stage of a member's planned stop. It has no effect within the group. It lets the commands that stop
// members agree on an order.
type Stop string

// The stages of a member's shutdown. A member reports no stage if it is not stopping.
const (
	StopAnnounced Stop = "announced" // the member waits until the group can continue without it
	StopBegun     Stop = "begun"     // the member no longer waits
)

// AnnounceStop tells the other members, for the given time, that this member has reached a stage of its stop.
func (n *Node) AnnounceStop(stage Stop, d time.Duration) {
	if stage == StopBegun {
		n.stopBegun.extend(d)
	} else {
		n.stopAnnounced.extend(d)
	}
}

// stopStage returns the most advanced shutdown stage whose announcement is still in effect, or "" if there is none.
func (n *Node) stopStage() Stop {
	switch {
	case n.stopBegun.pending():
		return StopBegun
	case n.stopAnnounced.pending():
		return StopAnnounced
	}
	return ""
}

// deadline is the end of a period, measured by the monotonic clock. The zero value is a deadline that has already
// passed. A deadline is safe for concurrent use.
type deadline struct {
	mu  sync.Mutex
	end time.Time
}

// extend makes the period last for at least d from now.
func (p *deadline) extend(d time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if end := time.Now().Add(d); end.After(p.end) {
		p.end = end
	}
}

func (p *deadline) pending() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return time.Now().Before(p.end)
}
