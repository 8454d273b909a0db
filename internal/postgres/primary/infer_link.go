package primary

import "time"

// linkState says whether the group answers the proposals of this node.
type linkState uint8

// The states of a link. An answer leads from any state to connected, and a failed proposal to interrupted. Only time
// and the reachable members decide between interrupted and isolated.
const (
	untested    linkState = iota // no proposal has ended yet
	connected                    // the last proposal was answered
	interrupted                  // the last proposal has failed, and the node waits for the group
	isolated                     // the last proposal has failed, and the node decides on its own
)

// link is the connection of a node to its group, judged by its proposals.
type link struct {
	state linkState
	since time.Time // if connected, the time of the first answer; if failing, when the first failed proposal was made
	asked time.Time // when the last answered proposal was made
}

// failing reports whether the last proposal has failed.
func (l *link) failing() bool { return l.state == interrupted || l.state == isolated }

// answered notes whether the group has answered a proposal that was made at the time began.
func (l *link) answered(yes bool, began, now time.Time) {
	if !yes {
		if !l.failing() {
			l.state = interrupted
			l.since = began
		}
		return
	}

	if l.state != connected {
		l.state = connected
		l.since = now
	}
	l.asked = began
}

// advance decides whether a node with a failing link still waits. It waits longer if it reaches a quorum, because such
// a group answers again after an election, unless its disks have failed.
func (l *link) advance(quorum bool, now time.Time) {
	if !l.failing() {
		return
	}

	patience := groupTimeout
	if quorum {
		patience = steadyTime
	}

	l.state = interrupted
	if now.Sub(l.since) >= patience {
		l.state = isolated
	}
}
