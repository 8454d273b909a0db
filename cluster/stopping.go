package cluster

import "time"

// Stop is the stage of a member's planned stop. It has no effect within the group. It lets the commands that stop
// members agree on an order.
type Stop string

// The stages of a stop. A member that stays, or runs an earlier version, has none of them.
const (
	StopAnnounced Stop = "announced" // the member waits until the group can continue without it
	StopBegun     Stop = "begun"     // the member no longer waits
)

// AnnounceStop tells the other members, for the given time, that this member has reached a stage of its stop.
func (n *Node) AnnounceStop(stage Stop, d time.Duration) {
	until := &n.stopAnnouncedUntil
	if stage == StopBegun {
		until = &n.stopBegunUntil
	}

	// A command may repeat its short announcement while the node already drains its sessions.
	end := time.Now().Add(d)
	if old := until.Load(); old == nil || end.After(*old) {
		until.Store(&end)
	}
}

// stopStage returns the latest stage whose announcement has not lapsed, or "".
func (n *Node) stopStage() Stop {
	pending := func(until *time.Time) bool { return until != nil && time.Now().Before(*until) }

	switch {
	case pending(n.stopBegunUntil.Load()):
		return StopBegun
	case pending(n.stopAnnouncedUntil.Load()):
		return StopAnnounced
	}
	return ""
}
