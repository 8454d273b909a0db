package faults

import (
	"errors"
	"net"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/testing/e2e"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/poll"
)

// TestOutOfFileDescriptors checks that the leader's process survives more connections to its Raft port than its file
// descriptor limit allows, and that sets through another node still succeed. When the connections have been closed,
// sets through the process itself must succeed too.
func TestOutOfFileDescriptors(t *testing.T) {
	need.CI(t)
	t.Parallel()
	g := e2e.NewGroup(t, group.Options{Nodes: 3, Args: e2e.PatientSets})
	leader, err := g.Leader(t.Context())
	if err != nil {
		t.Fatal(err)
	}

	few := unix.Rlimit{Cur: 60, Max: 400}
	if err := unix.Prlimit(leader.Pid(), unix.RLIMIT_NOFILE, &few, nil); err != nil {
		t.Fatal(err)
	}
	var conns []net.Conn
	for range 600 {
		c, err := net.Dial("tcp", leader.Raft)
		if err != nil {
			t.Fatal(err)
		}
		defer func() { _ = c.Close() }()
		conns = append(conns, c)
	}
	poll.Until(t, "the leader runs out of file descriptors", func() bool {
		return strings.Contains(leader.Log(), unix.EMFILE.Error())
	})

	other := g.After(leader)
	e2e.MustPsql(t, other.URL(), "select raftable('k', 'v')")
	if err := errors.Join(other.Kill(), other.Start(t.Context()), other.WaitReady(t.Context())); err != nil {
		t.Fatal(err)
	}
	e2e.MustPsql(t, other.URL(), "select raftable('k', 'w')")
	if !leader.Running() {
		t.Fatal("the leader's process has ended")
	}

	for _, c := range conns {
		_ = c.Close()
	}
	e2e.SetSoon(t, leader, "x") // the process may still be accepting the closed connections
	e2e.WantSameTable(t, g)
}
