package cluster

import (
	"context"
	"fmt"
	"math/bits"
	"time"

	"github.com/raftproxy/raftproxy/cluster/internal/command"
)

// A log entry activates a feature version: see command.KnownFeatureVersion. Each node activates
// command.BaseFeatureVersion when it starts, unless the group has reached it, so calls may use all of its formats.
//
// The entry also raises the revisions of all key spaces to firstRevision, so that no two groups use the same revisions.

// clockLead is how far a new group's first revision is ahead of the clock, in microseconds (12 days). This offset keeps
// a new group's revisions above those of any group that was restored by an earlier version of the program. Each such
// restore could move the revisions a further 2^32 µs, or 71 minutes, ahead of the clock.
const clockLead = 1 << 40

// firstRevision returns the initial revision of a new group. Revisions are also fencing tokens, so each group must use
// higher revisions than all groups before it. Deriving the initial revision from the clock in microseconds ensures
// this, because the clock advances at least ten times as fast as any group's revision. Even so, revisions must not be
// used as timestamps.
//
// last is the revision of the backup from which the group is restored, or 0. If last is ahead of the clock, either the
// clock is wrong now or an earlier group's clock was wrong. firstRevision then adds a power of two that exceeds the
// difference between last and the clock. At the next restore, the same power of two is usually added to a later clock
// reading, so the next group again has higher revisions.
func firstRevision(now time.Time, last uint64) uint64 {
	first := uint64(now.UnixMicro()) + clockLead
	if first <= last {
		first += 1 << bits.Len64(last-first)
	}
	return first
}

// activate proposes the log entry that activates a feature version, unless the group has already reached that version.
// It returns nil once the version is active. last is passed to firstRevision.
func (p *proposer) activate(ctx context.Context, version, last uint64) *Error {
	for p.fsm.FeatureVersion() < version {
		if m := p.peers.memberBelow(p.fsm.Members(), int(version)); m != nil {
			return errEarlierMember(m)
		}
		c := command.Command{
			Kind:           command.KindFeatureVersion,
			FeatureVersion: version,
			Revision:       firstRevision(time.Now(), last),
		}
		switch err := p.propose(ctx, &c, nil); {
		case err != nil:
			return p.errNotProposed(err)
		case p.leaderless():
			return p.errNotProposed(nil)
		}
	}
	return nil
}

// activateBase activates the base feature version before the node answers calls.
func (n *Node) activateBase(ctx context.Context) error {
	return asError(n.proposer.activate(ctx, command.BaseFeatureVersion, 0))
}

func errEarlierMember(m *command.Member) *Error {
	return errUnavailable(fmt.Sprintf("raftable member %d runs an earlier version of the program: upgrade it", m.Number),
		"All members must support the group's feature version.", nil)
}
