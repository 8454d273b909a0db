package main

import (
	"strings"
	"testing"

	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
)

// TestSpareWithoutNode asks a node that does not answer whether it may stop. The command must fail without waiting:
// a hanging pod must not take as long to stop as a pod that the group needs.
func TestSpareWithoutNode(t *testing.T) {
	r := runProgram(t, nil, "status", "--spare", "--wait", "100h", "--admin", pgtest.FreeAddress(t))
	if r.code == 0 || !strings.Contains(r.errOut, "cannot connect to raftproxy") {
		t.Errorf("%+v", r)
	}
}
