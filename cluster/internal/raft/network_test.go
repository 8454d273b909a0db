package raft

import (
	"testing"

	pb "github.com/lni/dragonboat/v4/raftpb"
)

// TestSuperseded checks which messages of a batch are dropped because later messages supersede them.
func TestSuperseded(t *testing.T) {
	saved := func(index uint64) pb.Message { return pb.Message{Type: pb.ReplicateResp, Term: 2, LogIndex: index} }
	committed := func(index uint64) pb.Message {
		return pb.Message{Type: pb.Replicate, Term: 2, LogIndex: 9, Commit: index}
	}
	entries := func(commit uint64) pb.Message {
		m := committed(commit)
		m.Entries = []pb.Entry{{Index: 10, Term: 2}}
		return m
	}
	lacks, newer := saved(7), saved(9)
	lacks.Reject = true
	newer.Term = 3
	heartbeat := pb.Message{Type: pb.Heartbeat, Term: 2, Commit: 9}

	for _, c := range []struct {
		name  string
		first pb.Message
		later []pb.Message
		want  bool
	}{
		{"the last", saved(8), nil, false},
		{"more is saved", saved(8), []pb.Message{heartbeat, saved(9)}, true},
		{"something is missing", lacks, []pb.Message{saved(9)}, false},
		{"something is missing afterwards", saved(8), []pb.Message{lacks, saved(9)}, false},
		{"another leader is told", saved(8), []pb.Message{newer}, false},
		{"more is committed", committed(8), []pb.Message{entries(9)}, true},
		{"a heartbeat follows, but may lack the commit index", committed(8), []pb.Message{heartbeat}, false},
		{"entries", entries(8), []pb.Message{committed(9)}, false},
	} {
		if got := superseded(&c.first, c.later); got != c.want {
			t.Errorf("%s: superseded is %v, want %v", c.name, got, c.want)
		}
	}
}
