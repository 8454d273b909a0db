package cluster

import (
	"testing"

	"github.com/raftproxy/raftproxy/cluster/internal/raft"
	"github.com/raftproxy/raftproxy/cluster/internal/transport"
)

// TestOvertakenStatusMessage checks that a late status message does not replace a later message of the same process.
func TestOvertakenStatusMessage(t *testing.T) {
	p := &peers{all: make(map[raft.ID]peer)}
	for _, step := range []struct {
		received statusMessage
		want     string
	}{
		{statusMessage{Process: 1, Sequence: 9, Group: "later"}, "later"},
		{statusMessage{Process: 1, Sequence: 8}, "later"},
		{statusMessage{Process: 2, Sequence: 1, Group: "restarted"}, "restarted"},
		{statusMessage{Group: "earlier version"}, "earlier version"},
		{statusMessage{Group: "earlier version again"}, "earlier version again"},
	} {
		p.receiveStatus(transport.StatusMessage{Number: 2, ID: 7, Text: step.received.text()}, true)
		if got, _ := p.get(7); got.Group != step.want || got.answer.Group != step.want {
			t.Errorf("after %+v, the groups are %q and %q, want %q", step.received, got.Group, got.answer.Group, step.want)
		}
	}
}
