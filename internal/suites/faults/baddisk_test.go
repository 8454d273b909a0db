package faults

import (
	"errors"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/testing/disktest"
	"github.com/raftproxy/raftproxy/internal/testing/e2e"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/poll"
)

// TestBadDisk makes the leader's disk slow, hang, fail, and become read-only. Each time, the leader must report the
// problem and give up the leadership. Its clients can still use PostgreSQL.
func TestBadDisk(t *testing.T) {
	need.CI(t)
	t.Parallel()
	disks := make(map[uint64]*disktest.Disk)
	for id := range uint64(3) {
		disks[id+1] = disktest.New(t)
	}
	g := e2e.NewGroup(t, group.Options{
		Nodes: 3,
		Args: func(n *group.Node) []string {
			// Raise the election timeout. With the default, the other nodes would elect a new leader before the leader
			// with the bad disk steps down by itself.
			return []string{
				"--data-dir", filepath.Join(disks[n.ID].Dir, "data"), "--raft-disk-timeout=1s", "--raft-election-ticks=40",
			}
		},
	})

	n, other := e2e.LeaderAndOther(t, g)
	transferred := func() bool {
		s, err := e2e.StatusOf(t.Context(), other.Client())
		return err == nil && s.Leader != 0 && s.Leader != n.ID && strings.Contains(n.Log(), "transferring the leadership")
	}
	disks[n.ID].Slow(func() {
		for deadline := time.Now().Add(poll.Limit); !transferred(); {
			_, _ = e2e.Psql(t.Context(), other.URL(), "select raftable('k', 'slow')")
			if time.Now().After(deadline) {
				t.Error("the leader with the slow disk does not transfer the leadership")
				return
			}
		}
	})
	e2e.WantSameTable(t, g)

	n, other = e2e.LeaderAndOther(t, g)
	answer := disks[n.ID].Hang()
	e2e.SetSoon(t, other, "while it hangs")
	e2e.WantAtFault(t, n, "the disk that holds the raftable log has not responded")
	answer()
	e2e.WantSameTable(t, g)
	e2e.MustPsql(t, n.URL(), "select raftable('k', 'after')")

	for words, fail := range map[string]func(*disktest.Disk){
		"input/output error":    (*disktest.Disk).CutPower,
		"read-only file system": (*disktest.Disk).TurnReadOnly,
	} {
		n, other = e2e.LeaderAndOther(t, g)
		fail(disks[n.ID])
		e2e.SetSoon(t, other, words)
		e2e.WantAtFault(t, n, words)
		if err := n.Stop(); err != nil {
			t.Fatal(err)
		}
		// The node must refuse to start on the failed disk, and print the disk's error.
		e2e.Run(t, nil, append(n.Args(), "--log-level=error")...).Check(t, 1, "", words)
		disks[n.ID].Mount()
		if err := errors.Join(n.Start(t.Context()), n.WaitReady(t.Context())); err != nil {
			t.Fatal(err)
		}
		e2e.WantSameTable(t, g)
		if out := e2e.MustPsql(t, n.URL(), "select raftable('k')"); out != words {
			t.Errorf("the node has %q, want %q", out, words)
		}
	}
}
