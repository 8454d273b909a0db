package state

import (
	"io"

	"github.com/raftproxy/raftproxy/cluster/internal/command"
)

// ForceMembers replaces the members without an entry of the log. It is only for tests.
func (m *Machine) ForceMembers(members *command.Membership) { m.members.Store(members) }

// ForceLevel replaces the level without an entry of the log, and returns the old one. It is only for tests.
func (m *Machine) ForceLevel(level uint64) uint64 { return m.level.Swap(level) }

// Sessions returns the number of sessions. It is only for tests.
func (m *Machine) Sessions() int { return len(*m.owners.Load()) }

// DescribeSnapshot returns the level of a snapshot or a backup, and the key spaces in it. It is only for tests.
func DescribeSnapshot(r io.Reader) (level uint64, mentioned []command.Space, err error) {
	in, _, err := newSnapshotReader(r)
	for err == nil {
		_, err = in.next()
	}
	if err != io.EOF {
		return 0, nil, err
	}
	for space := range command.SpaceCount {
		if s := in.group.spaces; s != nil && s.revision(space) > 0 {
			mentioned = append(mentioned, space)
		}
	}
	return in.group.level, mentioned, nil
}
