package shm

import (
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// churn changes a table and its model, with one commit for each change.
type churn struct {
	t *testing.T
	w *Writer
	version
}

func newChurn(t *testing.T, o Options) *churn {
	return &churn{t: t, w: create(t, o), version: version{table: map[string]string{}}}
}

// set sets a key to a value of about size bytes, or deletes it if size is 0.
func (c *churn) set(key, size int) {
	c.t.Helper()
	c.index++
	name := fmt.Sprint(key)
	if size == 0 {
		mustDelete(c.t, c.w, c.index, name, true)
		delete(c.table, name)
	} else {
		c.table[name] = fmt.Sprint(c.index) + strings.Repeat("x", size)
		mustSet(c.t, c.w, c.index, name, c.table[name])
	}
	c.w.Commit(c.index)
}

// untilMoving keeps writing until the writer is in the middle of a move: it has copied some of the keys, but not all,
// to a new file for the table (the next generation).
func (c *churn) untilMoving() {
	for i := 0; i < 1000 || c.w.move == nil || c.w.move.to.slots < 50; i++ {
		if i > 10_000 {
			c.t.Fatal("no move begins")
		}
		c.set(i%500, 100)
	}
}

func (c *churn) check() {
	c.t.Helper()
	p, err := open(c.t, c.w.o.Path).Picture()
	if err != nil {
		c.t.Fatal(err)
	}
	checkPicture(c.t, p, c.version)
}

// countedMemory is memory that adds the number of newly allocated bytes to a total. These bytes measure the writer's
// work.
type countedMemory struct {
	memory
	end   uint64
	total *uint64
}

func (m *countedMemory) allocate(end uint64) error {
	*m.total += end - min(end, m.end)
	m.end = max(m.end, end)
	return nil
}

// TestWorkOfSteps checks that a single write allocates only a bounded number of bytes, whatever the size of the table,
// because a move to a new generation is spread over many writes. The test fills the table, overwrites its values,
// replaces all keys by others, and finally deletes them.
func TestWorkOfSteps(t *testing.T) {
	const step, size = 4 << 10, 200
	for _, keys := range []int{3000, 30_000} {
		var work uint64
		o := Options{Path: smallOptions(t).Path, step: step, seed: 1}
		o.newMemory = func(generation, size uint64) (memory, error) {
			mem, err := newHeapMemory(generation, size)
			return &countedMemory{memory: mem, total: &work}, err
		}
		c := newChurn(t, o)
		set := func(key, size int) {
			work = 0
			c.set(key, size)
			if work > 4*step {
				t.Fatalf("with %d keys, write %d has cost %d bytes", len(c.table), c.index, work)
			}
		}

		for i := range 3 * keys {
			set(i%keys, size)
		}
		for i := range keys {
			set(i, 0)
			set(keys+i, size)
		}
		checkPicture(t, c.w.Picture(), c.version)
		for i := range keys {
			set(keys+i, 0)
		}

		finishMoves(c.w)
		if s := c.w.Stats(); s.Used > 2*spare || s.Generation < 5 {
			t.Errorf("the empty table has %+v, want a small file after several moves", s)
		}
	}
}

// TestMoveKeepsPace checks that a move to a new generation completes even if the configured step size is too small to
// keep up with the writes. The writes then do the copying themselves, but each may copy only a bounded number of keys.
func TestMoveKeepsPace(t *testing.T) {
	c := newChurn(t, smallOptions(t))
	c.untilMoving()
	for m := c.w.move; c.w.move == m; {
		before := m.to.slots
		c.set(0, 100)
		if copied := m.to.slots - before; copied > 8*moveFactor {
			t.Fatalf("one write has copied %d keys", copied)
		}
	}
	c.check()
}

// TestCommitsCountTowardsStep checks that, during a move to a new generation, Writer.Step copies less if commits have
// already copied data since the last Step. A move thus advances at about the same speed under light writes as with an
// idle writer.
func TestCommitsCountTowardsStep(t *testing.T) {
	const step = 8 << 10
	c := newChurn(t, Options{Path: smallOptions(t).Path, step: step})
	for i := 0; c.w.move == nil || c.w.move.cursor == 0; i++ {
		c.set(i%5000, 100)
	}
	c.w.Step()

	for _, commits := range []int{0, commitsPerStep / 2, 0} {
		before := c.w.move.to.used
		for range commits {
			c.set(0, 100)
		}
		c.w.Step()
		if copied := c.w.move.to.used - before; copied < step*3/4 || copied > step*5/4 {
			t.Errorf("%d commits and a step copy %d bytes, want about %d", commits, copied, step)
		}
	}
}

// TestEventsDuringMove interrupts a move, in which the writer copies the table to a new file step by step. The events
// include a full file, a lack of memory and a failed rename. After each, the table's content and files must be intact.
func TestEventsDuringMove(t *testing.T) {
	must := func(c *churn, err error) {
		if err != nil {
			c.t.Fatal(err)
		}
	}
	withoutSpace := func(t *table) { t.mem = &limitedMemory{memory: t.mem, free: new(int)} }

	for name, event := range map[string]func(*churn){
		"no more writes": func(*churn) {},
		"old file full": func(c *churn) {
			next := c.w.move.to
			c.set(0, int(c.w.t.m.end-c.w.t.used))
			if c.w.t != next {
				c.t.Error("the move was not continued")
			}
		},
		"both files full":      func(c *churn) { c.set(0, 1<<20) },
		"no memory for a step": func(c *churn) { withoutSpace(c.w.move.to) },
		"no memory to repeat a write": func(c *churn) {
			withoutSpace(c.w.move.to)
			for e := range (&Picture{m: c.w.move.to.m, c: c.w.t.latest(), taken: hideNothing}).Entries() {
				mustSet(c.t, c.w, c.index+1, string(e.Key), "new")
				c.table[string(e.Key)] = "new"
				break
			}
			if c.w.move != nil {
				c.t.Error("the move continues without the write")
			}
			c.set(-1, 1)
		},
		"failed rename": func(c *churn) { c.w.move.to.mem = stuckMemory{c.w.move.to.mem} },
		"directory removed": func(c *churn) {
			must(c, os.RemoveAll(filepath.Dir(c.w.o.Path)))
			_, err := c.w.Removed()
			must(c, err)
		},
		"snapshot": func(c *churn) {
			c.index++
			clear(c.table)
			must(c, c.w.Replace(c.index, c.index, 0, 0, nil, func() (Entry, error) { return Entry{}, io.EOF }))
		},
		"close": func(c *churn) { must(c, c.w.Close()) },
	} {
		t.Run(name, func(t *testing.T) {
			c := newChurn(t, smallOptions(t))
			c.untilMoving()
			event(c)
			finishMoves(c.w)
			c.check()
			onlyFiles(t, c.w.o.Path)

			if !c.w.closed {
				c.set(0, 100)
				// After the event, the next move must again be spread over several writes.
				c.untilMoving()
				c.check()
			}
		})
	}
}

// TestMovesWithLittleMemory overwrites values in a table that is 90% full, and checks that the writer rarely moves the
// table to a new file. On average, it must use up at least half of a file's free space before the next move.
func TestMovesWithLittleMemory(t *testing.T) {
	const keys, size, writes = 720, 10_000, 1000
	c := newChurn(t, Options{Path: smallOptions(t).Path, Memory: 16 << 20})
	for i := range keys {
		c.set(i, size)
	}

	first := c.w.Stats().Generation
	rng := rand.New(rand.NewPCG(1, 1))
	for range writes {
		c.set(rng.IntN(keys), size)
	}
	c.check()
	free := c.w.Room() - c.w.t.liveBytes()
	if moves := c.w.Stats().Generation - first; moves > 2*writes*size/free {
		t.Errorf("%d writes have caused %d moves", writes, moves)
	}
}

// childMoving adds one key per index until it is in the middle of a move, prints the last index, and waits to be
// killed.
func childMoving(path string) error {
	w, err := Create(Options{Path: path, step: tinyStep})
	for i := uint64(1); err == nil; i++ {
		err = w.Set(i, fmt.Append(nil, i), nil)
		w.Commit(i)
		if w.move != nil && w.move.to.slots > 0 {
			fmt.Println(i)
			select {}
		}
	}
	return err
}

func TestKilledDuringMove(t *testing.T) {
	path := filepath.Join(t.TempDir(), "table")
	c := startChild(t, "moving", path)
	last := c.line(t)
	c.kill()

	if r := open(t, path); fmt.Sprint(r.Header().Keys) != last || get(r, last) != "" {
		t.Errorf("the table has %+v, want %s keys", r.Header(), last)
	}
	create(t, Options{Path: path})
	onlyFiles(t, path)
}
