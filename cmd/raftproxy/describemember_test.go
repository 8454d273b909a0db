package main

import (
	"testing"

	"github.com/raftproxy/raftproxy/cluster"
	"github.com/raftproxy/raftproxy/internal/node"
)

func TestDescribeCatchingUp(t *testing.T) {
	for want, c := range map[string]*cluster.CatchingUp{
		"reachable": nil,
		"reachable, catching up: 70 entries behind": {Entries: 70},
		"reachable, catching up: 70 entries behind, 2048 of 6144 KiB of a snapshot received": {
			Entries: 70, ReceivedBytes: 2 << 20, SnapshotBytes: 6 << 20,
		},
	} {
		if got := describeMember(cluster.MemberStatus{Reachable: true, CatchingUp: c}, node.Status{}); got != want {
			t.Errorf("the description is %q, want %q", got, want)
		}
	}
}

func TestDescribeWriteFault(t *testing.T) {
	for want, reachable := range map[string]bool{
		"reachable, cannot store writes because its disk is full": true,
		"not reachable": false,
	} {
		m := cluster.MemberStatus{Reachable: reachable, WriteFault: "its disk is full"}
		if got := describeMember(m, node.Status{}); got != want {
			t.Errorf("the description is %q, want %q", got, want)
		}
	}
}
