package cluster

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/raftproxy/raftproxy/cluster/internal/command"
	"github.com/raftproxy/raftproxy/cluster/internal/datadir"
)

// A data directory belongs to at most one group. It is either one of the group's initial members, or was added later by
// a log entry. Four rules prevent the loss of acknowledged entries, whatever happens to the disks:
//
//  1. A member is identified by its data directory. Each directory gets a unique ID when it is created.
//  2. A group begins only once, when all initial members have stored the same list of members.
//  3. After that, a directory can be added only by a log entry. If its member number is already in use, the directory
//     that has this number is removed from the group first.
//  4. When a member starts, it asks the other members how far its log had reached before the restart. Until it has the
//     answer, it neither votes nor acknowledges entries: see catchUp.

// Timeouts for waiting on responses from other members.
const (
	peerTimeout      = 10 * time.Second       // time to wait for a member before continuing without it, where that is safe
	peerGrace        = time.Second            // time to wait for more answers when there are enough
	peerPollInterval = 200 * time.Millisecond // longest time between two checks of a waiting process
)

// bootstrap makes the data directory a member of a group.
type bootstrap struct {
	cfg   *Config
	data  *datadir.Dir
	peers *peers
	ready *readiness
}

// join blocks until the data directory belongs to a group that has begun.
func (b *bootstrap) join(ctx context.Context) error {
	for {
		waits, err := b.step()
		if err != nil {
			return err
		}
		if b.data.Identity().Begun {
			return nil
		}

		b.ready.setReason(waits)
		if err := b.peers.await(ctx); err != nil {
			return err
		}
	}
}

// step takes the next step towards joining or forming a group. If no step is possible yet, waits is a message that
// tells the operator why.
func (b *bootstrap) step() (waits string, err error) {
	id := b.data.Identity()

	// If a group has begun already, this directory either belongs to it, or must wait until it is added.
	for _, peer := range b.peers.list() {
		if id.Group == "" {
			if peer.Begun && !peer.answer.Begun {
				waits = fmt.Sprintf("waiting for a response from member %d", peer.number)
			}
			peer.statusMessage = peer.answer
		}

		otherGroup := id.Group != "" && peer.Group != id.Group
		switch {
		case !peer.Begun || peer.id == id.ID: // it has no group to offer
		case id.Group == "" && !peer.knows(id.ID):
			if s := peer.Refusal; s != nil {
				waits = whyNoMember(id, *s) // another peer may know this directory
			} else if waits == "" {
				waits = whyNoMember(id, peer.refusalFor(id.Number, time.Time{}))
			}
		case peer.Refusal != nil || otherGroup:
			return fmt.Sprintf("this data directory was initialized for group %s, which never started, but member %d belongs "+
				"to another group: empty this directory, and run raftproxy members replace %d on another member",
				shortName(id.Group), peer.number, id.Number), nil
		default:
			return "", b.adoptGroup(peer)
		}
	}
	if waits != "" {
		return waits, nil
	}

	// No group has begun, as far as this node knows.
	if other := b.conflictingPeers(); other != "" {
		return other, nil
	}
	if id.Group != "" {
		return b.begin(id)
	}

	if len(b.cfg.Join) > 0 {
		if why := b.peers.net.Trouble(0); why != nil {
			return "waiting for a member of the group: " + why.Error(), nil
		}
		return "waiting for a member of the group at " + strings.Join(b.cfg.Join, ", "), nil
	}
	return b.formGroup(id)
}

// whyNoMember returns a message for the operator. The message explains why a new data directory is not a member of the
// existing group, and how to add the directory.
func whyNoMember(id datadir.Identity, s joinRefusal) string {
	if !s.InUse {
		return fmt.Sprintf("this data directory is new, and group %s has no member %d: "+
			"to add it, run raftproxy members add %d on a member", s.Group, id.Number, id.Number)
	}
	last := "last seen at an unknown time"
	if !s.Heard.IsZero() {
		last = "last seen at " + s.Heard.Format("2006-01-02 15:04:05")
	}
	return fmt.Sprintf("this data directory is new, but member %d of group %s already has one (%s). "+
		"Check that the volume is mounted and that node-id is correct. "+
		"If the old directory is lost, run raftproxy members replace %d on another member",
		id.Number, s.Group, last, id.Number)
}

// adoptGroup stores the group that peer has reported in the identity of this data directory.
func (b *bootstrap) adoptGroup(peer peer) error {
	return b.data.Change(func(id *datadir.Identity) {
		if id.Group == "" {
			id.Group = peer.Group
			id.First = peer.First
			id.FirstFeatureVersion = peer.FirstFeatureVersion
			id.Limits = peer.Limits
			id.Joined = !slices.ContainsFunc(peer.First, func(m command.Member) bool { return m.ID == id.ID })
			if id.Joined && peer.Members != nil {
				me := peer.Members.ByID(id.ID)
				id.AsLearner = me != nil && me.Role != command.Voter
			}
		}

		if id.Members == nil || (peer.Members != nil && peer.Members.At > id.Members.At) {
			id.Members = peer.Members
		}
		id.Begun = true
	})
}

// formGroup prepares a new group. The member with the lowest number waits until it has heard from all initial members,
// and then stores the list of those members. The other members copy the list from that member.
func (b *bootstrap) formGroup(id datadir.Identity) (waits string, err error) {
	numbers := slices.Sorted(maps.Keys(b.cfg.Members))
	lowest, _ := b.peers.latest(numbers[0])
	if lowest.Group != "" && lowest.knows(id.ID) {
		err := b.data.Change(func(id *datadir.Identity) {
			id.Group = lowest.Group
			id.First = lowest.First
			id.FirstFeatureVersion = lowest.FirstFeatureVersion
			id.Limits = lowest.Limits
		})
		b.peers.net.SendStatus()
		return "waiting for the other members to store the initial membership", err
	}

	first := []command.Member{{Number: id.Number, ID: id.ID, Address: b.cfg.RaftAddress}}
	version := command.KnownFeatureVersion
	var missing []string
	for _, number := range numbers {
		if number == id.Number {
			continue
		}

		peer, ok := b.peers.latest(number)
		if !ok {
			missing = append(missing, b.peers.describe(number, b.cfg.Members[number]))
			continue
		}
		if peer.Begun {
			return "another group exists", nil // its status message has arrived since step checked
		}
		if peer.Group != "" && number != numbers[0] {
			return changedSince(id.Number), nil
		}

		first = append(first, command.Member{Number: number, ID: peer.id, Address: b.cfg.Members[number]})
		version = min(version, peer.FeatureVersion)
	}

	if len(missing) > 0 {
		return fmt.Sprintf("waiting for member %s: a new group starts only after all members in --peers have been started",
			strings.Join(missing, ", ")), nil
	}
	if id.Number != numbers[0] {
		return fmt.Sprintf("waiting for member %d to create the initial membership", numbers[0]), nil
	}

	group := datadir.NewGroupID()
	err = b.data.Change(func(id *datadir.Identity) {
		id.Group = group
		id.First = command.NewMembership(first).Members
		id.FirstFeatureVersion = version
		id.Limits = command.Limits{Quota: b.cfg.Quota}
	})
	b.peers.net.SendStatus()
	return "waiting for the other members to store the initial membership", err
}

// begin marks the group as begun, once all initial members have stored the list of members.
func (b *bootstrap) begin(id datadir.Identity) (waits string, err error) {
	for _, m := range id.First {
		if m.ID == id.ID {
			continue
		}
		if _, ok := b.peers.inGroup(m.ID); ok {
			continue
		}

		if peer, ok := b.peers.latest(m.Number); ok && peer.id != m.ID && peer.Group == "" {
			return changedSince(m.Number), nil
		}
		waits = fmt.Sprintf("waiting for member %d (%s) to store the initial membership", m.Number, m.Address)
	}

	if waits != "" {
		return waits, nil
	}

	err = b.data.Change(func(id *datadir.Identity) { id.Begun = true })
	b.peers.net.SendStatus()
	return "", err
}

// changedSince returns the message to show when an initial member has lost its data directory before the group began.
func changedSince(number uint64) string {
	return fmt.Sprintf("member %d has changed since the initial membership was stored; the group has no data yet: "+
		"stop all members, empty their data directories, and start them again", number)
}

// conflictingPeers returns an error message if another member was started with a different list of initial members, and
// "" otherwise. No group can begin while the lists differ.
func (b *bootstrap) conflictingPeers() string {
	mine := slices.Sorted(maps.Keys(b.cfg.Members))
	for _, number := range mine {
		peer, ok := b.peers.latest(number)
		theirs := peer.Peers
		recent := ok && time.Since(peer.at) < peerTimeout
		if recent && len(theirs) > 0 && !slices.Equal(theirs, mine) {
			return fmt.Sprintf("member %d lists the members %v in --peers, but this member lists %v: "+
				"configure the same list on all members", peer.number, theirs, mine)
		}
	}
	return ""
}

// warnOtherPeers logs a warning if the configured list of initial members differs from the group's current members. An
// operator may have edited the list in order to change the membership, but editing the list has no effect.
func (n *Node) warnOtherPeers() {
	members := n.peers.members()
	if len(n.cfg.Members) == 0 || members == nil {
		return
	}

	var now []uint64
	for _, m := range members.Members {
		now = append(now, m.Number)
	}
	if given := slices.Sorted(maps.Keys(n.cfg.Members)); !slices.Equal(given, now) {
		n.log.Warn().Uints64("given", given).Uints64("members", now).
			Msg("ignoring the setting peers, which differs from the members of the group: " +
				"use raftproxy members to change the group")
	}
}
