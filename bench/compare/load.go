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

// usage is the CPU time that has been used up to a certain time.
type usage struct {
	at        time.Time
	machine   time.Duration // by all programs, without interrupts
	stolen    time.Duration // by other virtual machines
	processes time.Duration // by all visible processes
	own       time.Duration // by this process and its descendants
}

// tick is the unit of times in /proc.
const tick = time.Second / 100

func usageNow() usage {
	machine, stolen := machineTime()
	return usage{time.Now(), machine, stolen, processTime(allProcesses()), ownTime()}
}

// others returns the fraction of the machine's CPU time that other programs and virtual machines have used between u
// and now.
//
// Both sums for the programs can be too low, so the higher sum counts. In a container, some processes are not visible.
// The machine's time lacks the interrupts for loopback packets, which some kernels add to the times of our processes.
func (u usage) others(now usage) float64 {
	programs := max(now.machine-u.machine, now.processes-u.processes) - (now.own - u.own)
	all := now.at.Sub(u.at) * time.Duration(runtime.NumCPU())
	return float64(max(programs, 0)+now.stolen-u.stolen) / float64(all)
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
		share = before.others(usageNow())
		if share <= mostOthers {
			return nil
		}
	}
	return fmt.Errorf(
		"other programs use %.0f %% of the CPU time: measure again when the machine is quiet, or without -into", 100*share)
}

// machineTime returns the times in which the CPUs ran programs, and other virtual machines.
func machineTime() (programs, stolen time.Duration) {
	b, _ := os.ReadFile("/proc/stat")
	line, _, _ := bytes.Cut(b, []byte("\n"))
	const user, nice, system, steal = 1, 2, 3, 8
	for i, field := range bytes.Fields(line) {
		n, _ := strconv.Atoi(string(field))
		switch i {
		case user, nice, system:
			programs += time.Duration(n) * tick
		case steal:
			stolen = time.Duration(n) * tick
		}
	}
	return programs, stolen
}

func allProcesses() (pids []int) {
	entries, _ := os.ReadDir("/proc")
	for _, entry := range entries {
		if pid, err := strconv.Atoi(entry.Name()); err == nil {
			pids = append(pids, pid)
		}
	}
	return pids
}

// ownTime returns the CPU time of this process and its descendants.
func ownTime() time.Duration { return processTime(append(child.Tree(os.Getpid()), os.Getpid())) }

// processTime returns the CPU time of processes. Finished processes are included in the times of their parents.
func processTime(pids []int) (sum time.Duration) {
	for _, pid := range pids {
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
