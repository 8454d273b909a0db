package raft

import (
	"testing"
	"time"

	pb "github.com/lni/dragonboat/v4/raftpb"
)

// TestLeaderReads checks the log index that a leader returns when member 2 asks for a linearizable read (ReadIndex).
// The index depends on the entries and commit indexes that the leader has sent before.
func TestLeaderReads(t *testing.T) {
	const self = 1
	entry := func(index, term uint64) pb.Entry { return pb.Entry{Index: index, Term: term} }
	change := func(index, term uint64) pb.Entry {
		return pb.Entry{Index: index, Term: term, Type: pb.ConfigChangeEntry}
	}
	entries := func(term, commit uint64, entries ...pb.Entry) pb.Message {
		return pb.Message{Type: pb.Replicate, Term: term, Commit: commit, Entries: entries}
	}
	heartbeat := func(term, commit uint64) pb.Message {
		return pb.Message{Type: pb.Heartbeat, Term: term, Commit: commit}
	}
	three := []ID{1, 2, 3}
	begin := time.Now()

	for _, c := range []struct {
		name          string
		said          []pb.Message
		voters        []ID
		term          uint64 // current term of this member
		seen, applied uint64
		want          uint64 // 0: the index is not known
	}{
		{"it has never led", nil, three, 5, 9, 9, 0},
		{"its first entry is not committed", []pb.Message{entries(5, 7, entry(8, 5))}, three, 5, 7, 8, 0},
		{"its first entry is committed, as others were told", []pb.Message{entries(5, 7, entry(8, 5)), heartbeat(5, 8)},
			three, 5, 7, 8, 8},
		{"its first entry is committed, as its readers see", []pb.Message{entries(5, 7, entry(8, 5))}, three, 5, 9, 9, 9},
		{"its first entry is sent after older ones",
			[]pb.Message{entries(5, 7, entry(6, 4), entry(7, 4), entry(8, 5)), heartbeat(5, 7)}, three, 5, 7, 8, 0},
		{"others were told more than its readers see", []pb.Message{entries(5, 7, entry(8, 5)), entries(5, 12)},
			three, 5, 10, 10, 12},
		{"it has voted for another member", []pb.Message{entries(5, 7, entry(8, 5)), heartbeat(5, 8)}, three, 6, 8, 8, 0},
		{"it leads again", []pb.Message{entries(5, 7, entry(8, 5)), heartbeat(5, 8), heartbeat(7, 8)}, three, 7, 8, 8, 0},
		{"a message of an earlier term is late",
			[]pb.Message{entries(7, 7, entry(8, 7)), heartbeat(7, 8), entries(5, 20, entry(20, 5))}, three, 7, 8, 8, 8},
		{"two voters", []pb.Message{entries(5, 8, entry(8, 5))}, []ID{1, 2}, 5, 8, 8, 8},
		{"four voters", []pb.Message{entries(5, 8, entry(8, 5))}, []ID{1, 2, 3, 4}, 5, 8, 8, 0},
		{"the reader does not vote", []pb.Message{entries(5, 8, entry(8, 5))}, []ID{1, 3}, 5, 8, 8, 0},
		{"it does not vote itself", []pb.Message{entries(5, 8, entry(8, 5))}, []ID{2, 3}, 5, 8, 8, 0},
		{"the voters may have changed before it led", []pb.Message{entries(5, 8, entry(8, 5))}, three, 5, 8, 7, 0},
		{"the voters are being changed", []pb.Message{entries(5, 8, entry(8, 5)), entries(5, 8, change(9, 5))},
			three, 5, 8, 8, 0},
		{"the voters were changed", []pb.Message{entries(5, 8, entry(8, 5)), entries(5, 9, change(9, 5))}, three, 5, 8, 9, 9},
	} {
		t.Run(c.name, func(t *testing.T) {
			var l leaderReads
			for i := range c.said {
				l.sent(&c.said[i])
			}
			l.heartbeatAt = time.Now()

			voters := map[ID]bool{}
			for _, id := range c.voters {
				voters[id] = true
			}
			got := uint64(0)
			if l.majority(c.term, self, 2, c.applied, func() map[ID]bool { return voters }) {
				got = l.index(c.term, c.seen, begin)
			}
			if got != c.want {
				t.Errorf("got index %d, want %d", got, c.want)
			}

			if got := l.index(c.term, c.seen, time.Now().Add(time.Hour)); got != 0 {
				t.Errorf("got index %d without heartbeats", got)
			}
		})
	}

	t.Run("the voters change while they are looked up", func(t *testing.T) {
		var l leaderReads
		first := entries(5, 8, entry(8, 5))
		l.sent(&first)
		voters := func() map[ID]bool {
			m := entries(5, 8, change(9, 5))
			l.sent(&m)
			return map[ID]bool{1: true, 2: true}
		}
		for range 2 {
			if l.majority(5, self, 2, 8, voters) {
				t.Error("it has used voters that may have changed")
			}
		}
	})
}
