package raft

import (
	"testing"
	"time"

	pb "github.com/lni/dragonboat/v4/raftpb"
)

// TestLogTimes checks logTimes.before, which returns a lower bound for the time at which an entry was added to the log.
// The result must never be later than the true time, and must be known for recent entries.
func TestLogTimes(t *testing.T) {
	var times logTimes
	start := time.Now()
	added := make(map[uint64]time.Duration)
	at := time.Duration(0)
	for i := range uint64(1000) {
		at += time.Duration(i*i%97) * time.Millisecond
		term := 1 + i/500
		last := pb.Entry{Index: 10 + 2*i, Term: term}
		added[last.Index-1] = at
		added[last.Index] = at
		times.add(last, start.Add(at))

		for index, when := range added {
			from := times.before(index)
			if from.IsZero() {
				if index > last.Index-20 && i%500 > 20 {
					t.Fatalf("at entry %d, the time of entry %d is not known", last.Index, index)
				}
				continue
			}
			if from.After(start.Add(when)) {
				t.Fatalf("entry %d was added at %v, not after %v", index, when, from.Sub(start))
			}
		}
	}
}
