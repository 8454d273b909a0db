package main

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"runtime"
	"strconv"
	"time"

	"github.com/raftproxy/raftproxy/internal/sys/child"
)

// usage is the CPU time that the machine has used up to a certain time, and the part that this process and its
// descendants have used.
type usage struct {
	at         time.Time
	total, own time.Duration
}

// tick is the unit of times in /proc.
const tick = time.Second / 100

func usageNow() usage { return usage{time.Now(), machineTime(), ownTime()} }

// others returns the fraction of the machine's CPU time that other programs have used since u.
func (u usage) others() float64 {
	now := usageNow()
	all := now.at.Sub(u.at) * time.Duration(runtime.NumCPU())
	return float64((now.total-u.total)-(now.own-u.own)) / float64(all)
}

// mostOthers is the maximum fraction of CPU time for other programs. If they use more, the ratios are wrong even if all
// runs agree: a candidate with few processes loses more throughput than one with many, and a proxy that has to wait for
// a CPU needs fewer system calls.
const mostOthers = 0.1

// awaitQuiet waits until other programs, such as the compiler that has built the proxy, use little CPU time.
// It fails after a minute.
func awaitQuiet(ctx context.Context) error {
	const looks, look = 12, 5 * time.Second
	var share float64
	for range looks {
		before := usageNow()
		select {
		case <-time.After(look):
		case <-ctx.Done():
			return ctx.Err()
		}
		share = before.others()
		if share <= mostOthers {
			return nil
		}
	}
	return fmt.Errorf(
		"other programs use %.0f %% of the CPU time: measure again when the machine is quiet, or without -into", 100*share)
}

// machineTime returns the time in which CPUs ran programs or other virtual machines. Interrupts do not count:
// most of them are for packets on the loopback device, and are not included in the times of processes.
func machineTime() (sum time.Duration) {
	b, _ := os.ReadFile("/proc/stat")
	line, _, _ := bytes.Cut(b, []byte("\n"))
	const user, nice, system, steal = 1, 2, 3, 8
	for i, field := range bytes.Fields(line) {
		switch i {
		case user, nice, system, steal:
			n, _ := strconv.Atoi(string(field))
			sum += time.Duration(n) * tick
		}
	}
	return sum
}

// ownTime returns the CPU time of this process and its descendants. Finished descendants are included in the
// times of their parents.
func ownTime() (sum time.Duration) {
	for _, pid := range append(child.Tree(os.Getpid()), os.Getpid()) {
		b, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
		if err != nil {
			continue // the process has just ended
		}
		fields := bytes.Fields(b[bytes.LastIndexByte(b, ')')+1:]) // the preceding name may contain spaces
		const user, childrenSystem = 11, 14
		for _, field := range fields[user : childrenSystem+1] {
			n, _ := strconv.Atoi(string(field))
			sum += time.Duration(n) * tick
		}
	}
	return sum
}
