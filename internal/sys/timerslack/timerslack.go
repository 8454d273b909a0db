// Package timerslack increases the timer slack of this process when it is imported: the kernel may wake its threads
// slightly late.
//
// While a goroutine waits in a system call, for example for the disk, a monitor thread of Go's scheduler wakes every
// 20 µs to check whether another goroutine needs the processor. This takes a considerable part of the processor time
// from threads that have work to do. With more slack the kernel wakes the thread less often. A thread inherits its
// slack from the thread that created it, and the monitor thread is created before any Go code runs. So the slack is
// set in C, before the Go runtime starts.
//
// The slack remains unchanged if there is only one processor: while one goroutine is in a system call, the others can
// only run after the monitor thread has woken. It also remains unchanged if the process was started with a slack other
// than the kernel's default.
package timerslack

/*
#define _GNU_SOURCE
#include <sched.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>

static const long kernels_own = 50 * 1000, ours = 1000 * 1000; // nanoseconds

static int single_processor(void) {
	cpu_set_t set;
	const char *given = getenv("GOMAXPROCS");
	return (given != NULL && strcmp(given, "1") == 0) ||
		(sched_getaffinity(0, sizeof set, &set) == 0 && CPU_COUNT(&set) == 1);
}

__attribute__((constructor)) static void relax(void) {
	if (prctl(PR_GET_TIMERSLACK, 0, 0, 0, 0) == kernels_own && !single_processor())
		prctl(PR_SET_TIMERSLACK, ours, 0, 0, 0);
}
*/
import "C"
