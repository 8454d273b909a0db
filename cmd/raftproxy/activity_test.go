package main

import (
	"strings"
	"testing"

	"github.com/raftproxy/raftproxy/cluster"
)

func TestWriteLocks(t *testing.T) {
	var got strings.Builder
	err := writeLocks(&got, cluster.LockList{
		Locks: []cluster.LockStatus{{
			Name:        "a\tb",
			LockRequest: cluster.LockRequest{Holder: "first", Node: 1, BackendPID: 4711, AgeSeconds: 62.4},
			Waiters:     []cluster.LockRequest{{Holder: "\x1b[2J\u202e"}},
		}},
		Leases: []cluster.LeaseStatus{{Key: "leader\n", RemainingSeconds: 8.2, TTLSeconds: 10, Holder: "a\r"}},
	})
	const want = `LOCK  STATE  CLIENT         NODE  PID   AGE
a\tb  holds  first          1     4711  1m2s
a\tb  waits  \x1b[2J\u202e  -     -     0s

LEASE     REMAINING  TTL  HOLDER
leader\n  8s         10s  a\r
`
	if err != nil || got.String() != want {
		t.Errorf("got %v and\n%swant\n%s", err, &got, want)
	}
}
