package main

import (
	"strings"
	"testing"

	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/testing/e2e"
)

// TestSpareWithoutNode asks a node that does not answer whether it may stop. The command must fail without waiting:
// a hanging pod must not take as long to stop as a pod that the group needs.
func TestSpareWithoutNode(t *testing.T) {
	r := e2e.Run(t, nil, "status", "--spare", "--wait", "100h", "--admin", pgtest.FreeAddress(t))
	if r.Code == 0 || !strings.Contains(r.ErrOut, "cannot connect to raftproxy") {
		t.Errorf("%+v", r)
	}
}
