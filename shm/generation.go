package shm

import (
	"os"
	"path/filepath"
	"time"
)

// This file decides when the table moves to its next generation. The table usually moves in steps, which begin shortly
// before the current generation's file is full or wasteful. If it does not move in steps, rewrite copies the whole
// table at once.

// A file is wasteful if it takes more space than wasteFactor times the Cost of the live keys, plus an allowance of
// spare bytes.
const (
	wasteFactor = 2
	spare       = 1 << 20
)

const (
	// defaultStep is the minimum number of bytes that a move copies from one Step to the next. Copying them takes less
	// than a millisecond.
	defaultStep = 256 << 10
	// commitsPerStep is the number of small commits that together copy as much as one Step.
	commitsPerStep = 8
	// moveFactor is the number of bytes that a move copies for each byte that is written to the table during the move,
	// unless memory is scarce.
	moveFactor = 4
	// slotsFactor is like moveFactor, but applies to the first phase of a move, which allocates the slots. With a lower
	// factor, batches of small keys would leave little time for the second phase, which copies the records.
	slotsFactor = 16
)

// wasteLimit returns the value of t.used at which the file becomes wasteful. Dead records then take at least as much
// space as the live ones, so moves add little to the cost of each change.
func (t *table) wasteLimit() uint64 {
	c := t.latest()
	return wasteFactor*Cost(c.keys, c.bytes) + spare
}

// liveBytes returns an upper bound for the size of the live records.
func (t *table) liveBytes() uint64 {
	c := t.latest()
	return c.bytes + c.keys*recordOverhead
}

// margin returns the number of bytes that may be written during a move. It is at most a quarter of the space that was
// initially free in the file. The reason is that a new file is nearly full from the start if memory is scarce. A larger
// margin would then trigger the next move at once.
func (t *table) margin() uint64 { return min(t.liveBytes()/moveFactor, (t.m.end-t.initial)/4) }

// moveIsDue reports whether the generation will soon be full or wasteful. At most 12/16 of the slots may be used, so a
// move is also due when more than 11/16 of them are in use.
func (t *table) moveIsDue() bool {
	return t.used+t.margin() >= min(t.m.end, t.wasteLimit()) || t.slots*16 > len(t.m.slots)*11
}

// Step does a small part of the table's move to a new file, if one is due, and reports whether more steps are needed.
// Each Commit does a smaller part, which counts towards the next Step. A caller that may stop committing must call Step
// regularly, or both files keep their memory.
func (w *Writer) Step() (more bool) {
	work := w.o.step
	if w.move != nil {
		work -= min(work, w.move.copied)
	}
	more = w.advance(work)
	if more {
		w.move.copied = 0
	}
	return more
}

// advance is like Step, but takes the number of bytes to copy. It copies about work bytes, or more if that is necessary
// to keep pace with the writes.
func (w *Writer) advance(work uint64) (more bool) {
	if w.closed {
		return false
	}

	t := w.t
	fitsOneStep := t.m.arena+t.liveBytes() <= w.o.step
	switch {
	case w.recreate.Swap(false):
		w.compact()
	case w.move != nil || (t.moveIsDue() && !t.atOnce && !fitsOneStep):
		if err := w.stepMove(work); err != nil {
			w.dropMove()
		}
	case t.used >= max(t.wasteLimit(), t.compactAt):
		w.compact()
	}
	return w.move != nil
}

// stepMove begins or continues a move, and switches to the next generation after the last step.
func (w *Writer) stepMove(work uint64) error {
	if w.move == nil {
		if err := w.beginMove(); err != nil {
			w.t.atOnce = true
			return err
		}
	}
	if err := w.move.step(work); err != nil || !w.move.done() {
		return err
	}
	return w.endMove()
}

func (w *Writer) beginMove() error {
	t := w.t
	next, err := w.buildHeader(w.slotsFor(t.latest().keys), t.liveBytes())
	if err != nil {
		return err
	}

	maxSlots := min(len(t.m.slots)/4*3, t.slots+len(next.m.slots)/8) // new keys must not crowd next, either
	w.move = &move{
		from:  t,
		to:    next,
		bytes: pace{last: t.used, end: min(t.m.end, t.used+t.margin())},
		slots: pace{last: uint64(t.slots), end: uint64(maxSlots)},
	}
	return nil
}

// endMove switches to the new generation after a move has copied everything.
func (w *Writer) endMove() error {
	if err := w.relock(); err != nil {
		return err
	}
	next := w.move.to
	w.move = nil
	w.t.atOnce = true // in case the rename fails
	return w.switchTo(next)
}

// dropMove abandons the move, if there is one. A rewrite may still succeed after a move has failed, because the move's
// target file accumulates dead records, and a rewrite copies only the records that are needed.
func (w *Writer) dropMove() {
	if w.move == nil {
		return
	}
	w.move.to.mem.release()
	retire(w.move.to.m)
	w.move = nil
	w.t.atOnce = true
	w.o.limit.collectAfter = time.Time{} // a collection now finds that file
}

// replaceFull replaces a full generation by one with space for another record of need bytes.
func (w *Writer) replaceFull(need uint64) error {
	if m := w.move; m != nil && m.finish() == nil {
		fits := m.to.hasFreeSlot() && m.to.used+need <= m.to.m.end
		if fits && w.endMove() == nil {
			return nil
		}
	}
	return w.rewrite(need)
}

// compact rewrites a table whose file is wasteful or has been removed.
func (w *Writer) compact() {
	err := w.relock() // the lock file may be gone too, for example with the whole directory
	if err == nil {
		err = w.rewrite(0)
	}
	w.compactErr.Store(&err)
	if err != nil {
		w.t.compactAt = w.t.used + spare // try again later, when there may be space
	}
}

// build creates an unpublished generation. carried is the size of the records that the generation must hold initially,
// and the generation gets space for twice that size. Unused space takes no memory. If space is scarce, the generation
// gets only half of the available space, so that there is still space to create the generation after it.
func (w *Writer) build(slots, carried uint64) (*table, error) {
	t, err := w.buildHeader(slots, carried)
	if err != nil {
		return nil, err
	}
	if err := t.allocateSlots(); err != nil {
		t.mem.release()
		return nil, err
	}
	return t, nil
}

// buildHeader is like build, but leaves it to the caller to allocate the slots.
func (w *Writer) buildHeader(slots, carried uint64) (*table, error) {
	arena := max(uint64(w.o.ArenaBytes), 2*carried)
	if most := w.halfSpace(); most < slots*8+arena {
		arena = max(most-min(most, slots*8), carried+pageSize)
	}
	size := wholePages(headerSize + slots*8 + arena)

	w.gen++
	mem, err := w.o.newMemory(w.gen, size)
	if err != nil {
		return nil, err
	}
	t, err := newTable(mem, w.gen, w.o.seed, slots)
	if err != nil {
		mem.release()
		return nil, err
	}

	copy(t.m.hdr.socket[:], w.o.Socket)
	t.m.hdr.setSettings(&w.o)
	t.m.hdr.clock = ownClock()
	t.m.hdr.writerPID.Store(uint64(os.Getpid()))
	if w.t != nil {
		t.m.hdr.heartbeat.Store(w.t.m.hdr.heartbeat.Load())
	}
	return t, nil
}

// halfSpace returns the size to which a generation may grow, so that the next one still fits beside it.
func (w *Writer) halfSpace() uint64 {
	space := Free(filepath.Dir(w.o.Path))
	if w.t != nil {
		// The current generation and older ones will be freed, so their space counts as available. limit.used includes all of
		// them, even if there is no memory limit. The exception is a test that has replaced the files by other memory, which
		// is why w.t.used is a lower bound.
		space += max(w.t.used, uint64(w.o.limit.used.Load()))
	}
	if w.o.Memory > 0 {
		space = min(space, uint64(w.o.Memory))
	}
	return space / 2
}

// slotsFor returns the number of slots for a new generation. The given number of keys, plus one more key, fill at most
// half of the slots.
func (w *Writer) slotsFor(keys uint64) uint64 {
	return max(uint64(w.o.Slots), powerOfTwo(2*(keys+1)))
}

// grow builds an unpublished generation from the live records of t, with space for another record of need bytes.
func (w *Writer) grow(t *table, need uint64) (*table, error) {
	keys, size := t.needed()
	next, err := w.build(w.slotsFor(keys), size+need)
	if err != nil {
		return nil, err
	}
	if err := (&move{from: t, to: next}).finish(); err != nil {
		next.mem.release()
		return nil, err
	}
	return next, nil
}

// rewrite replaces the current generation by one that has only the live records, and space for another record of need
// bytes.
func (w *Writer) rewrite(need uint64) error {
	w.dropMove()
	next, err := w.grow(w.t, need)
	if err != nil {
		return err
	}
	return w.switchTo(next)
}

// switchTo makes next the current generation. It marks the old generation as superseded before it publishes next. If
// the process dies between these two steps, readers continue to check the path, and find the segment of the next
// writer. If the two steps were reversed, a crash between them would leave readers on the old generation forever.
func (w *Writer) switchTo(next *table) error {
	w.mu.Lock()
	defer w.mu.Unlock()
	old := w.t
	next.m.hdr.heartbeat.Store(old.m.hdr.heartbeat.Load()) // building next may have taken a while

	old.m.hdr.superseded.Store(1)
	if w.published {
		if err := next.mem.publish(); err != nil {
			old.m.hdr.superseded.Store(0)
			next.mem.release()
			return err
		}
	}

	w.setReaders(next.m)
	w.t = next
	next.initial = next.used
	w.o.limit.holders.current = next.m.hdr.generation

	old.m.hdr.notify()
	old.mem.release()
	retire(old.m)
	return nil
}
