package raft

import (
	"testing"

	pb "github.com/lni/dragonboat/v4/raftpb"
)

// earlier is the position (term and last log entry) that the member under test may have reached before its restart,
// according to the other members. The tests pass it to Require.
var earlier = Position{Term: 5, LastEntry: LastEntry{Term: 4, Index: 100}}

// guarded returns a Replica for testing the guard against lost log entries. Its log ends at last, and Require has not
// been called yet.
func guarded(last LastEntry) *Replica {
	r := &Replica{cfg: Config{Overloaded: func() bool { return false }}}
	log := &logStore{}
	log.last.Store(&last)
	r.log.Store(log)
	return r
}

func TestGuardDropsAllBeforeRequire(t *testing.T) {
	r := guarded(earlier.LastEntry)
	m := pb.Message{Type: pb.HeartbeatResp, Term: 6}
	if r.mayReceive(&m) || r.maySend(&m) {
		t.Error("a message passes before the position is known")
	}
	r.Require(earlier)
	if !r.mayReceive(&m) || !r.maySend(&m) {
		t.Error("a message is dropped after the position is known")
	}
}

// TestGuardVotes checks in which elections a member takes part, and which leaders it follows.
func TestGuardVotes(t *testing.T) {
	short, older, whole, later := LastEntry{4, 99}, LastEntry{3, 200}, earlier.LastEntry, LastEntry{5, 1}
	receive, send := (*Replica).mayReceive, (*Replica).maySend
	votes := []pb.MessageType{pb.RequestVote, pb.RequestPreVote}
	leads := []pb.MessageType{pb.Heartbeat, pb.Replicate}
	for _, c := range []struct {
		name      string
		own       LastEntry
		passes    func(*Replica, *pb.Message) bool
		types     []pb.MessageType
		term      uint64
		candidate LastEntry
		want      bool
	}{
		{"a leader of an earlier term", whole, receive, leads, 4, whole, false},
		{"a leader of the same term", short, receive, leads, 5, whole, true},
		{"a proposal, which has no term", short, receive, []pb.MessageType{pb.Propose}, 0, whole, true},

		{"a second vote in the term", whole, receive, votes, 5, later, false},
		{"a vote in the next term", whole, receive, votes, 6, whole, true},
		{"a candidate that lacks the last entry", short, receive, votes, 6, short, false},
		{"a candidate with a long log of an earlier term", short, receive, votes, 6, older, false},
		{"a candidate that has all entries", short, receive, votes, 6, whole, true},
		{"a candidate with a short log of a later term", short, receive, votes, 6, later, true},
		{"the library compares the logs after catching up", whole, receive, votes, 6, short, true},

		{"a campaign in the term", whole, send, votes, 5, whole, false},
		{"a campaign with a short log", short, send, votes, 6, short, false},
		{"a campaign with a long log of an earlier term", older, send, votes, 6, older, false},
		{"a campaign after catching up", whole, send, votes, 6, whole, true},
		{"a transfer to a member with a short log", short, receive, []pb.MessageType{pb.TimeoutNow}, 5, whole, false},
		{"a transfer after catching up", whole, receive, []pb.MessageType{pb.TimeoutNow}, 5, whole, true},
	} {
		for _, typ := range c.types {
			r := guarded(c.own)
			r.Require(earlier)
			m := pb.Message{Type: typ, Term: c.term, LogTerm: c.candidate.Term, LogIndex: c.candidate.Index}
			if got := c.passes(r, &m); got != c.want {
				t.Errorf("%s: %s passes: %v, want %v", c.name, typ, got, c.want)
			}
		}
	}
}

// TestGuardCommitIndex checks that a member accepts the commit index of a heartbeat only if its current process has
// acknowledged the log up to that index, in the heartbeat's term. The leader may be counting on entries that the member
// has lost in a restart.
func TestGuardCommitIndex(t *testing.T) {
	r := guarded(LastEntry{4, 50})
	r.Require(earlier)
	acknowledge := func(term, index uint64, reject bool) {
		t.Helper()
		if !r.maySend(&pb.Message{Type: pb.ReplicateResp, Term: term, LogIndex: index, Reject: reject}) {
			t.Error("an acknowledgment is dropped")
		}
	}
	heartbeat := func(term, commit, want uint64) {
		t.Helper()
		m := pb.Message{Type: pb.Heartbeat, Term: term, Commit: commit}
		if passes := r.mayReceive(&m); !passes || m.Commit != want {
			t.Errorf("term %d, commit index %d: passes %v with %d, want %d", term, commit, passes, m.Commit, want)
		}
	}

	heartbeat(5, 40, 0)
	acknowledge(5, 100, true)
	heartbeat(5, 100, 0)
	acknowledge(5, 60, false)
	acknowledge(5, 55, false)
	heartbeat(5, 60, 60)
	heartbeat(5, 61, 0)
	heartbeat(6, 60, 0)
	acknowledge(6, 52, false)
	heartbeat(6, 52, 52)
	heartbeat(6, 60, 0)
}
