package raft

import (
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/lni/dragonboat/v4/raftpb"
)

// TestProgressAfterStall checks which acknowledgments count as progress after a connection was replaced.
func TestProgressAfterStall(t *testing.T) {
	for name, tc := range map[string]struct {
		silence time.Duration // before the connection is replaced
		acked   uint64        // of three entries
		want    bool
	}{
		"some entries after a reset": {time.Second, 1, true},
		"some entries after a stall": {minProgressLimit, 2, false},
		"all entries after a stall":  {minProgressLimit, 3, true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var s followers
				s.take(&pb.Message{To: 2, Term: 1, Entries: []pb.Entry{{Index: 1}, {Index: 2}, {Index: 3}}}, time.Now())
				time.Sleep(tc.silence)
				s.reconnected(2)
				s.received(&pb.Message{Type: pb.ReplicateResp, From: 2, Term: 1, LogIndex: tc.acked})
				if got := s.get(2, 1).progressAt.Equal(time.Now()); got != tc.want {
					t.Errorf("progress is %v, want %v", got, tc.want)
				}
			})
		})
	}
}
