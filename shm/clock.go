package shm

import (
	"errors"
	"io/fs"
	"math"
	"os"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"
)

// start and startNanos are the same moment. They let this process read CLOCK_MONOTONIC without a system call.
var start, startNanos = readClocks()

// readClocks reads Go's clock and CLOCK_MONOTONIC together. It returns the closest of a few pairs, because the process
// may be suspended between the two reads.
func readClocks() (at time.Time, nanos int64) {
	closest := time.Duration(math.MaxInt64)
	for range 3 {
		var ts unix.Timespec
		before := time.Now()
		_ = unix.ClockGettime(unix.CLOCK_MONOTONIC, &ts) // this clock always exists
		if gap := time.Since(before); gap < closest {
			closest = gap
			at = before
			nanos = ts.Nano()
		}
	}
	return at, nanos
}

// Instant converts a time to the clock of Note.Expires.
func Instant(t time.Time) int64 { return startNanos + int64(t.Sub(start)) }

// now returns the current time on the clock of Note.Expires. It is a variable so that tests can replace it.
var now = func() int64 { return startNanos + int64(time.Since(start)) }

// knownClock caches the result of ownClock. A Go process cannot move to another time namespace.
var knownClock atomic.Uint64

// ownClock identifies the CLOCK_MONOTONIC of this process, or returns 0 if /proc does not tell. Processes with the same
// result have the same clock. It uses the offsets of the time namespace instead of its identity, because a container
// may have its own namespace without offsets. read_clock in capi/segment.c computes the same number.
func ownClock() uint64 {
	if id := knownClock.Load(); id != 0 {
		return id
	}

	boot, bootErr := os.ReadFile("/proc/sys/kernel/random/boot_id")
	offsets, err := os.ReadFile("/proc/self/timens_offsets")
	if errors.Is(err, fs.ErrNotExist) {
		_, err = os.Stat("/proc/self/ns") // if this exists, the kernel has no time namespaces
	}

	// The offsets belong to the namespace for the children of this process. That is not its own after unshare(2).
	own, _ := os.Readlink("/proc/self/ns/time")
	children, _ := os.Readlink("/proc/self/ns/time_for_children")
	if bootErr != nil || len(boot) == 0 || err != nil || own != children {
		return 0
	}

	text := append(boot, offsets...)
	id := hashKey(hashFront(0, text), lastWord(text))
	knownClock.Store(id)
	return id
}
