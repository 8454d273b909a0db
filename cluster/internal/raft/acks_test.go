package raft

import (
	"testing"

	pb "github.com/lni/dragonboat/v4/raftpb"
)

func TestRepeatedAcks(t *testing.T) {
	ack := func(term, index uint64) pb.Message {
		return pb.Message{Type: pb.ReplicateResp, Term: term, LogIndex: index}
	}
	rejection := ack(2, 6)
	rejection.Reject = true

	var last lastAck
	for i, step := range []struct {
		m    pb.Message
		sent bool
	}{
		{ack(1, 5), true},
		{ack(1, 5), false},
		{pb.Message{Type: pb.Propose}, true},
		{ack(1, 5), false},
		{pb.Message{Type: pb.HeartbeatResp}, true},
		{ack(1, 5), true},
		{ack(1, 6), true},
		{ack(2, 6), true},
		{rejection, true},
		{rejection, true},
		{ack(2, 6), true},
	} {
		u := pb.Update{Messages: []pb.Message{step.m}}
		last.dropRepeats(&u)
		if sent := len(u.Messages) == 1; sent != step.sent {
			t.Errorf("message %d is sent: %v, want %v", i, sent, step.sent)
		}
	}
}
