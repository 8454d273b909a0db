package datadir

import (
	"github.com/raftproxy/raftproxy/cluster/internal/command"
	"github.com/raftproxy/raftproxy/cluster/internal/raft"
)

// PendingMember is a new member that this node adds as soon as possible. There are two kinds:
//
//   - ExpectMember stores a member that has not started yet in Identity.Expected.
//   - ReplaceMember stores the member that replaces an old data directory in Identity.Replacement. It does so before
//     it removes the old directory, so that this node can complete the replacement if the command is interrupted.
type PendingMember struct {
	Number  uint64  `json:"number"`
	Address string  `json:"address,omitempty"` // required address of an expected process; "" for a replacement
	Old     raft.ID `json:"old,omitempty"`     // replaced data directory; 0 for an expected member
	New     raft.ID `json:"new,omitempty"`     // data directory that replaces it
	Learner bool    `json:"learner,omitempty"`
	// Done marks a complete replacement, which is kept for a while, so that its command can be repeated.
	Done bool `json:"done,omitempty"`
}

// Matches reports whether a member of the group is the pending one.
func (p PendingMember) Matches(m *command.Member) bool {
	if p.New != 0 {
		return m.ID == p.New
	}
	return m.Address == p.Address && (m.Role == command.Learner) == p.Learner
}

// NotePending stores a pending member. There is at most one for each number, and one replacement at a time.
func (d *Dir) NotePending(p PendingMember) error {
	return d.Change(func(id *Identity) {
		id.forgetPending(p.Number)
		if p.Old != 0 {
			id.Replacement = &p
		} else {
			id.Expected = append(id.Expected, p)
		}
	})
}

// ForgetPending removes the pending member with the given number.
func (d *Dir) ForgetPending(number uint64) error {
	return d.Change(func(id *Identity) { id.forgetPending(number) })
}
