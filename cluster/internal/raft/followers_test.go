package raft

import (
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/lni/dragonboat/v4/raftpb"
)

// TestProgressAfterStall checks when the leader counts a follower's acknowledgment as progress, after the leader has
// reconnected to that follower. Suppose that the old connection had stalled, and the follower now acknowledges only
// some of the pending entries. That must not count as progress at first, because the new connection may stall at the
// same entry as the old one.
func TestProgressAfterStall(t *testing.T) {
	for name, tc := range map[string]struct {
		silence time.Duration // how long the follower is silent before the connection is replaced
		delay   time.Duration // the delay before the acknowledgment
		acked   uint64        // how many of the three entries are acknowledged
		want    bool
	}{
		"some entries after a reset": {time.Second, 0, 1, true},
		"some entries after a stall": {minProgressLimit, 0, 2, false},
		"some entries much later":    {minProgressLimit, 2 * minProgressLimit, 2, true},
		"all entries after a stall":  {minProgressLimit, 0, 3, true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var s followers
				s.take(&pb.Message{To: 2, Term: 1, Entries: []pb.Entry{{Index: 1}, {Index: 2}, {Index: 3}}}, time.Now())
				time.Sleep(tc.silence)
				s.reconnected(2)
				time.Sleep(tc.delay)
				s.received(&pb.Message{Type: pb.ReplicateResp, From: 2, Term: 1, LogIndex: tc.acked})
				if got := s.get(2, 1).progressAt.Equal(time.Now()); got != tc.want {
					t.Errorf("progress is %v, want %v", got, tc.want)
				}
			})
		})
	}
}
