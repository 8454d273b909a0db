package raft

import (
	"math/rand/v2"
	"slices"
	"testing"

	pb "github.com/lni/dragonboat/v4/raftpb"

	"github.com/raftproxy/raftproxy/internal/testing/need"
)

// TestEntryCache checks that the cache returns the same entries as a plain slice while the log grows, is truncated, and
// skips indexes.
func TestEntryCache(t *testing.T) {
	need.CIWithRace(t)
	var r entryCache
	var log []pb.Entry // all entries since the last gap
	next := uint64(1)
	for round := range 3000 {
		switch rand.IntN(20) {
		case 0: // entries of a new leader replace the last ones
			next -= min(next-1, uint64(rand.IntN(50)))
		case 1:
			if round%10 == 0 {
				next += 7
			}
		}

		entries := make([]pb.Entry, 1+rand.IntN(30))
		for i := range entries {
			entries[i] = pb.Entry{Index: next, Term: uint64(round), Cmd: make([]byte, rand.IntN(2000))}
			next++
		}

		if first := entries[0].Index; len(log) > 0 && first > log[0].Index && first <= log[len(log)-1].Index+1 {
			log = log[:first-log[0].Index]
		} else {
			log = nil
		}
		log = append(log, entries...)
		r.add(entries)

		count := uint64(max(1, len(r.entries)))
		lacksRecent := len(log) <= 1000 && count < uint64(len(log))
		if count > uint64(len(log)) || lacksRecent {
			t.Fatalf("the cache has %d of the log's %d entries, want no more, and all of a short log", count, len(log))
		}

		have := log[uint64(len(log))-count:]
		got, size, ok := r.read(nil, 0, have[0].Index, next, 0)
		want := 0
		for i := range have {
			want += have[i].SizeUpperLimit()
		}
		same := func(a, b pb.Entry) bool { return a.Index == b.Index && a.Term == b.Term && len(a.Cmd) == len(b.Cmd) }
		if !ok || !slices.EqualFunc(got, have, same) || size != uint64(want) || r.size != size || size > cacheBytes {
			t.Fatalf("round %d: read %d entries and %d bytes of %d and %d, %t", round, len(got), size, len(have), want, ok)
		}

		for _, ask := range [][2]uint64{{have[0].Index - 1, next}, {have[0].Index, next + 1}, {next, next}} {
			if _, _, ok := r.read(nil, 0, ask[0], ask[1], 0); ok {
				t.Fatalf("the cache returns entries %d to %d, although it lacks some", ask[0], ask[1])
			}
		}
	}
}
