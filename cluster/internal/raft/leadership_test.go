package raft

import (
	"testing"

	"github.com/lni/dragonboat/v4/raftio"
)

func TestLeadershipChange(t *testing.T) {
	r := New(*testConfig(t))
	e := &r.events
	first := r.Leader()
	e.LeaderUpdated(raftio.LeaderInfo{})
	if r.Leader() != first {
		t.Error("the leadership was replaced although it has not changed")
	}

	e.LeaderUpdated(raftio.LeaderInfo{LeaderID: 1, Term: 2})
	<-first.Changed()
	second := r.Leader()
	// The same member leads in a new term. That must count as a change, since its log may have been truncated in
	// between.
	e.LeaderUpdated(raftio.LeaderInfo{LeaderID: 1, Term: 3})
	<-second.Changed()
	if l := r.Leader(); l.ID != 1 || l.Term != 3 {
		t.Errorf("member %d leads in term %d, want 1 and 3", l.ID, l.Term)
	}

	// The leader is lost and found again, then replaced.
	for _, info := range []raftio.LeaderInfo{
		{Term: 3}, {LeaderID: 1, Term: 3}, {Term: 3}, {Term: 4}, {LeaderID: 2, Term: 4},
	} {
		e.LeaderUpdated(info)
	}
	if got := r.LeaderChanges(); got != 2 {
		t.Errorf("%d changes, want 2, in terms 3 and 4", got)
	}
}
