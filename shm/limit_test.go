package shm

import (
	"errors"
	"fmt"
	"io"
	"testing"

	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/poll"
)

// TestMemory checks that all generations together stay within Options.Memory while values are replaced. Generations
// without readers must be freed in time, and those with readers must count against the limit.
func TestMemory(t *testing.T) {
	o := smallOptions(t)
	o.Memory = 16 << 20
	w := create(t, o)
	value := make([]byte, 500_000)
	index := uint64(0)
	set := func(key int) error {
		index++
		err := w.Set(index, fmt.Append(nil, key), value)
		w.Commit(index)
		if taken := w.o.limit.used.Load(); taken > o.Memory {
			t.Fatalf("%d bytes are in use", taken)
		}
		return err
	}

	for i := range 300 { // about a hundred generations
		poll.Until(t, fmt.Sprint("set ", i), func() bool { return set(i%12) == nil })
	}
	if space := w.Room(); space != uint64(o.Memory/2) {
		t.Errorf("Room returns %d, want %d", space, o.Memory/2)
	}

	old := w.Picture()
	var err error
	for i := 0; i < 100 && err == nil; i++ {
		err = set(i % 12)
	}
	if !errors.Is(err, ErrNoSpace) {
		t.Errorf("sets with an old generation in use: got %v, want ErrNoSpace", err)
	}
	if v, ok := old.Get([]byte("0")); !ok || len(v) != len(value) {
		t.Error("the old generation is no longer readable")
	}

	old = nil
	poll.Until(t, "a set after the old picture was dropped", func() bool { return set(0) == nil })
	if err := w.Close(); err != nil {
		t.Fatal(err)
	}

	// There is not enough memory for two segments, so the new writer must free the previous writer's segment.
	next := create(t, o)
	for i := range 12 {
		if err := next.Set(uint64(i+1), fmt.Append(nil, i), value); err != nil {
			t.Fatalf("set %d, with the previous segment still there: %v", i, err)
		}
		next.Commit(uint64(i + 1))
	}
}

// TestFullTableOfSmallKeys checks that a table that just fits can be loaded, and that its keys can be overwritten in
// later generations. The keys have the most padding, and their number leaves the most slots empty.
func TestFullTableOfSmallKeys(t *testing.T) {
	need.CI(t)
	const keys, keyLen = 1 << 16, 7
	const cost = keys * (keyLen + 105) // a higher cost would make the full tables of earlier releases too large
	if got := Cost(keys, keys*keyLen); got != cost {
		t.Errorf("Cost returns %d, want %d", got, cost)
	}
	key := func(i uint64) []byte { return fmt.Appendf(nil, "%0*d", keyLen, i%keys) }

	for _, fromSnapshot := range []bool{false, true} {
		o := smallOptions(t)
		o.step = defaultStep
		o.Memory = 2 * (cost + allocStep)
		w := create(t, o)

		index := uint64(0)
		if fromSnapshot {
			const snapshotSize = keys * (keyLen + 50) // a snapshot has more than keys and values
			err := w.Replace(keys, keys, keys, snapshotSize, nil, func() (Entry, error) {
				if index == keys {
					return Entry{}, io.EOF
				}
				index++
				return Entry{Key: key(index)}, nil
			})
			if err != nil {
				t.Fatal(err)
			}
		}

		for index < 5*keys/2 {
			index++
			if w.Set(index, key(index), nil) != nil { // an old generation may not have been freed yet
				poll.Until(t, fmt.Sprint("set ", index), func() bool { return w.Set(index, key(index), nil) == nil })
			}
			w.Commit(index)
		}
	}
}

// TestStaleSegmentLargerThanMemory checks that a writer can start although the previous writer has left a segment that
// exceeds the new memory limit.
func TestStaleSegmentLargerThanMemory(t *testing.T) {
	o := smallOptions(t)
	w := create(t, o)
	for i := range 30 {
		if err := w.Set(uint64(i+1), fmt.Append(nil, i), make([]byte, 500_000)); err != nil {
			t.Fatal(err)
		}
		w.Commit(uint64(i + 1))
	}
	if err := w.Close(); err != nil {
		t.Fatal(err)
	}
	o.Memory = 10 << 20
	create(t, o)
}
