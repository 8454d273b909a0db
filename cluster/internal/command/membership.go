package command

import (
	"cmp"
	"slices"
	"time"

	"github.com/raftproxy/raftproxy/cluster/internal/raft"
)

// Member is a member of the group. ID identifies its data directory, and Number is only a name.
type Member struct {
	Number  uint64  `json:"number"`
	ID      raft.ID `json:"id"`
	Address string  `json:"address"`
	// Since is the index of the log entry that added the member, 0 for a first member. Added is the time
	// when the member was added, in Unix seconds.
	Since uint64 `json:"since,omitempty"`
	Added int64  `json:"taken,omitempty"`
	Role  Role   `json:"role,omitempty"`
}

// Role is the role of a data directory in Raft. Voters are never demoted, only removed.
type Role uint8

// The roles.
const (
	Voter     Role = 0
	Joining   Role = 1 // a learner that becomes a voter when it has caught up; only one at a time
	Learner   Role = 2 // receives the log, but does not vote
	NonMember Role = 3 // not a member: does not receive the log
)

// AddedAt returns the time when the member was added, for messages to operators.
func (m Member) AddedAt() string { return time.Unix(m.Added, 0).Format("2006-01-02 15:04") }

// Membership lists the members as of a log entry, ordered by number. It is immutable.
type Membership struct {
	At      uint64   `json:"at"`
	Members []Member `json:"members"`
}

// NewMembership returns the initial membership of a new group.
func NewMembership(first []Member) *Membership {
	members := slices.Clone(first)
	slices.SortFunc(members, func(a, b Member) int { return cmp.Compare(a.Number, b.Number) })
	return &Membership{Members: members}
}

// ByID returns the member with the given ID, or nil.
func (ms *Membership) ByID(id raft.ID) *Member {
	for i := range ms.Members {
		if ms.Members[i].ID == id {
			return &ms.Members[i]
		}
	}
	return nil
}

// ByNumber returns the member with the given number, or nil.
func (ms *Membership) ByNumber(number uint64) *Member {
	for i := range ms.Members {
		if ms.Members[i].Number == number {
			return &ms.Members[i]
		}
	}
	return nil
}

// OtherJoining returns the joining member, or nil if there is none or if it has the given ID.
func (ms *Membership) OtherJoining(id raft.ID) *Member {
	for _, m := range ms.NonVoters() {
		if m.Role == Joining && m.ID != id {
			return &m
		}
	}
	return nil
}

// NonVoters returns the learners, including a joining member.
func (ms *Membership) NonVoters() (all []Member) {
	for _, m := range ms.Members {
		if m.Role != Voter {
			all = append(all, m)
		}
	}
	return all
}

// MaxMembers is the maximum number of members in a group. Every status message contains all of them.
const MaxMembers = 32

// Has reports whether there is a member with the same ID, number and address.
func (ms *Membership) Has(m Member) bool {
	now := ms.ByID(m.ID)
	return now != nil && now.Number == m.Number && now.Address == m.Address
}

// Allows reports whether m may be added or, if it is a member already, may change its address. A data directory never
// changes its number. A number becomes free when its data directory is removed.
func (ms *Membership) Allows(m Member) bool {
	if now := ms.ByID(m.ID); now != nil {
		return now.Number == m.Number
	}
	return ms.ByNumber(m.Number) == nil && len(ms.Members) < MaxMembers &&
		(m.Role != Joining || ms.OtherJoining(m.ID) == nil)
}

// Without returns the membership after the entry at index has removed a member.
func (ms *Membership) Without(index uint64, id raft.ID) *Membership {
	return &Membership{
		At:      index,
		Members: slices.DeleteFunc(slices.Clone(ms.Members), func(m Member) bool { return m.ID == id }),
	}
}

// With returns the membership after the entry at index has added or changed a member.
func (ms *Membership) With(index uint64, m Member) *Membership {
	next := ms.Without(index, m.ID)
	next.Members = append(next.Members, m)
	slices.SortFunc(next.Members, func(a, b Member) int { return cmp.Compare(a.Number, b.Number) })
	return next
}

// After returns the membership after a command. If the command changes nothing, it returns ms itself.
func (ms *Membership) After(index uint64, c *Command) *Membership {
	old := ms.ByID(c.Member.ID)
	switch c.Kind {
	case KindSetMember, KindAddMember:
		if !ms.Allows(c.Member) {
			return ms
		}
		m := c.Member
		m.Since = index
		if old != nil {
			// Only the address changes.
			m.Since = old.Since
			m.Added = old.Added
			m.Role = old.Role
		}
		return ms.With(index, m)

	case KindSetRole:
		if old == nil || old.Role == Voter { // a voter is never demoted
			return ms
		}
		if c.Member.Role == Joining && ms.OtherJoining(old.ID) != nil { // only one member joins at a time
			return ms
		}
		m := *old
		m.Role = c.Member.Role
		return ms.With(index, m)

	case KindRemoveMember:
		return ms.Without(index, c.Member.ID)
	case KindWrite, KindRegister, KindLimit, KindFeatureVersion, KindTransaction:
	}
	return ms
}
