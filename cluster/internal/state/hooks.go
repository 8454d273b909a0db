package state

import "github.com/raftproxy/raftproxy/cluster/internal/command"

// ForceMembers replaces the members without an entry of the log. It is only for tests.
func (m *Machine) ForceMembers(members *command.Membership) { m.members.Store(members) }

// Sessions returns the number of sessions. It is only for tests.
func (m *Machine) Sessions() int { return len(*m.owners.Load()) }
