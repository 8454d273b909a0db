package shm

import (
	"path/filepath"
	"time"

	"golang.org/x/sys/unix"
)

// recordOverhead is the maximum size of a record without its key and value.
const recordOverhead = recordSize + 9 + noteSize

// Cost returns an upper bound for the space that the given number of keys takes in a segment. bytes is the total
// length of keys and values.
func Cost(keys, bytes uint64) uint64 {
	const slots = 4 * 8 // after the slots have doubled, three of four may be empty
	return bytes + keys*(recordOverhead+slots)
}

// Free returns the free space in a directory's file system in bytes, or a huge number if that is unknown.
func Free(dir string) uint64 {
	var st unix.Statfs_t
	if err := unix.Statfs(dir, &st); err != nil {
		return 1 << 62
	}
	return st.Bavail * uint64(st.Bsize)
}

// HasRoom reports whether the live keys may grow to a size of need bytes. There must always be space for the next
// generation as well; see build. used is the number of bytes that the current generation takes. Older generations
// count as free, because the writer evicts their readers when it needs the space.
func (w *Writer) HasRoom(need, used uint64) bool {
	used = max(used, w.Allocated())
	if l := w.free.Load(); l != nil && need+cachedFreeMin <= (l.bytes+used)/2 && time.Since(l.at) < cachedFreeAge {
		return true
	}

	l := &freeBytes{Free(filepath.Dir(w.o.Path)), time.Now()}
	w.free.Store(l)
	return need <= (l.bytes+used)/2
}

// Room returns the space that the live keys may take if the next generation must fit in as well. Older generations that
// are still being read do not reduce it.
func (w *Writer) Room() uint64 {
	space := Free(filepath.Dir(w.o.Path)) + w.Allocated()
	if w.o.Memory > 0 {
		space = min(space, uint64(w.o.Memory))
	}
	return space / 2
}

// Allocated returns the space of all files that the writer holds: the current generation, the next one during a move,
// and older ones that it has not released yet.
func (w *Writer) Allocated() uint64 { return uint64(max(0, w.o.limit.used.Load())) }

// freeBytes is the free space in the file system at a given time. If plenty of space was free, HasRoom reuses the value
// for a short time, because the statfs call would otherwise account for a large part of the time that setting a key
// takes.
type freeBytes struct {
	bytes uint64
	at    time.Time
}

const (
	cachedFreeMin = 16 << 20
	cachedFreeAge = 5 * time.Millisecond
)
