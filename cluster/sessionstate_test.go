package cluster

import (
	"math/rand/v2"
	"testing"
)

func TestWindow(t *testing.T) {
	type step struct {
		seq, low uint64
		want     admission
	}
	for name, steps := range map[string][]step{
		"each once":      {{1, 1, admitNew}, {2, 1, admitNew}, {3, 3, admitNew}},
		"twice in a row": {{1, 1, admitNew}, {1, 1, admitDuplicate}},
		"again after others, still outstanding": {
			{1, 1, admitNew}, {3, 1, admitNew}, {2, 1, admitNew},
			{1, 1, admitDuplicate}, {3, 1, admitDuplicate}, {2, 2, admitDuplicate},
		},
		"again when it was answered": {{1, 1, admitNew}, {2, 2, admitNew}, {1, 1, admitAbandoned}},
		"late, given up meanwhile":   {{2, 2, admitNew}, {1, 1, admitAbandoned}},
		"low never falls":            {{9, 9, admitNew}, {10, 2, admitNew}, {8, 2, admitAbandoned}},
		"ends of the window": {
			{1, 1, admitNew}, {windowSize, 1, admitNew}, {windowSize, 1, admitDuplicate},
			{windowSize + 1, 2, admitNew}, {windowSize, 2, admitDuplicate},
			{2, 2, admitNew}, {windowSize + 1, 3, admitDuplicate},
		},
		"low jumps over the window": {
			{1, 1, admitNew}, {5 * windowSize, 5 * windowSize, admitNew},
			{5*windowSize + 1, 5 * windowSize, admitNew}, {5 * windowSize, 5 * windowSize, admitDuplicate},
		},
	} {
		w := newSessionState(1)
		for i, s := range steps {
			if got := w.admit(s.seq, s.low); got != s.want {
				t.Errorf("%s: step %d: admission %d, want %d", name, i, got, s.want)
			}
		}
	}
}

// TestWindowAgainstModel runs a session as nodes do, with commands that arrive late, twice or never. It compares the
// results with a model that forgets nothing.
func TestWindowAgainstModel(t *testing.T) {
	seed := rand.Uint64()
	r := rand.New(rand.NewPCG(seed, 1))
	table, applied := newSessionState(1), make(map[uint64]bool)
	sess := newSession(1, 300)
	var waiting []*proposal
	var wire []command
	low := uint64(0)
	for range 200_000 {
		switch r.IntN(4) {
		case 0:
			if w, _ := sess.begin(1); w != nil {
				waiting = append(waiting, w)
				for range 1 + r.IntN(3) {
					wire = append(wire, command{seq: w.seq, low: w.low})
				}
			}
		case 1: // a command is answered, or its caller stops waiting
			if len(waiting) > 0 {
				i := r.IntN(len(waiting))
				sess.end(waiting[i])
				waiting[i] = waiting[len(waiting)-1]
				waiting = waiting[:len(waiting)-1]
			}
		default:
			if len(wire) == 0 {
				continue
			}
			i := r.IntN(len(wire))
			c := wire[i]
			if r.IntN(2) == 0 {
				wire[i] = wire[len(wire)-1]
				wire = wire[:len(wire)-1]
			}
			low = max(low, c.low)
			want := admitNew
			if c.seq < low {
				want = admitAbandoned
			} else if applied[c.seq] {
				want = admitDuplicate
			}
			if got := table.admit(c.seq, c.low); got != want {
				t.Fatalf("seed %d: sequence %d with low %d: admission %d, want %d", seed, c.seq, c.low, got, want)
			}
			applied[c.seq] = applied[c.seq] || want == admitNew
			if table.has(c.seq) != (c.seq >= low && applied[c.seq]) {
				t.Fatalf("seed %d: has(%d) is wrong", seed, c.seq)
			}
			if len(wire) > 1000 {
				wire = wire[500:]
			}
		}
	}
	if len(applied) < 10_000 {
		t.Fatalf("only %d sequences were tried", len(applied))
	}
}

// TestSessionLowMark checks that the low-water mark of a session never passes a command that a caller still waits
// for.
func TestSessionLowMark(t *testing.T) {
	r := rand.New(rand.NewPCG(testSeed(), 1))
	sess := newSession(1, 50)
	var waiting []*proposal
	for range 100_000 {
		if w, _ := sess.begin(1); w != nil && r.IntN(2) == 0 {
			for _, other := range waiting {
				if other.seq < w.low {
					t.Fatalf("command %d says that all below %d are done, %d is not", w.seq, w.low, other.seq)
				}
			}
			waiting = append(waiting, w)
		} else if w != nil {
			sess.answer(w.seq, outcome{}, nil)
			<-w.done
			sess.end(w)
		}
		if len(waiting) > 0 && r.IntN(2) == 0 {
			i := r.IntN(len(waiting))
			sess.end(waiting[i])
			waiting = append(waiting[:i], waiting[i+1:]...)
		}
	}
	if n, size := sess.load(); n != len(waiting) || size != int64(n) {
		t.Errorf("%d outstanding with %d bytes, want %d", n, size, len(waiting))
	}
}

func TestSessionBounds(t *testing.T) {
	sess := newSession(1, 3)
	begin := func(size int64) *proposal {
		t.Helper()
		w, err := sess.begin(size)
		if (w == nil) != (err != nil) || err != nil && err.State != CodeTooMuchInFlight {
			t.Fatalf("%v, %v", w, err)
		}
		return w
	}
	first := begin(maxInFlightBytes + 1)
	if first == nil {
		t.Fatal("a single command must be accepted, whatever its size")
	}
	if begin(0) != nil {
		t.Error("more bytes than the bound")
	}
	sess.end(first)
	var all []*proposal
	for range 3 {
		all = append(all, begin(10))
	}
	if begin(10) != nil {
		t.Error("four in flight, three are allowed")
	}
	for _, w := range all[1:] {
		sess.end(w)
	}
	// While one command stays outstanding, later ones must not exceed the window.
	for i := 0; ; i++ {
		w := begin(1)
		if w == nil {
			if i < windowSize-10 || i > windowSize {
				t.Errorf("stopped after %d", i)
			}
			break
		}
		sess.end(w)
	}
	sess.end(all[0])
	w := begin(1)
	if w == nil || w.low != w.seq {
		t.Fatal("the session accepts no commands again")
	}
	sess.finish(errSuperseded(), errSuperseded())
	if <-w.done; w.err == nil {
		t.Error("the error is lost")
	}
	sess.answer(w.seq, outcome{}, nil) // no caller waits, so this has no effect
	sess.answer(1<<40, outcome{}, nil)
	sess.end(w)
	if _, err := sess.begin(1); err == nil || err.State != CodeUnavailable {
		t.Errorf("after the end: %v", err)
	}
}
