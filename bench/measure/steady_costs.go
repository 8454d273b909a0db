package main

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"time"
)

// aftermath is the time that servers get to finish their work, such as deleting the files that a snapshot replaces.
const aftermath = 5 * time.Second

// serverUsage is a sample of one server.
type serverUsage struct {
	pid    int
	dir    string
	memory int64
}

// watchStore samples a store until the run is long enough and complete, and returns the costs.
func watchStore(ctx context.Context, s fullStore) (costs figures, err error) {
	servers, _, err := s.sample(ctx)
	if err != nil {
		return nil, err
	}
	cpuBefore, writtenBefore, err := workOf(servers)
	if err != nil {
		return nil, err
	}

	var memory, disk int64
	began := time.Now()
	for incomplete := began; time.Since(began) < steadyOptions.least || time.Since(incomplete) < aftermath; {
		time.Sleep(100 * time.Millisecond)
		now, complete, err := s.sample(ctx)
		if err != nil {
			return nil, err
		}
		for _, server := range now {
			memory = max(memory, server.memory)
			disk = max(disk, diskSpace(server.dir))
		}
		if !complete {
			incomplete = time.Now()
		}
		if incomplete.Sub(began) > steadyOptions.most {
			return nil, errors.New("the run lacks a move or a whole snapshot: raise -limit or -pages")
		}
	}

	cpu, written, err := workOf(servers)
	length := time.Since(began)
	costs.add("length of the run, s", length.Seconds())
	costs.add("CPU time of all servers, s/min", (cpu-cpuBefore)/length.Minutes())
	costs.add("peak memory of a server, MiB", float64(memory>>20))
	costs.add("written by a server, MiB/min", (written-writtenBefore)/float64(len(servers)<<20)/length.Minutes())
	costs.add("peak disk space of a server, MiB", float64(disk>>20))
	return costs, err
}

// workOf returns the seconds of CPU time and the written bytes of servers, including their children that have ended.
func workOf(servers []serverUsage) (cpu, written float64, err error) {
	for _, server := range servers {
		stat, statErr := os.ReadFile(fmt.Sprintf("/proc/%d/stat", server.pid))
		counters, err := os.ReadFile(fmt.Sprintf("/proc/%d/io", server.pid))
		if err := errors.Join(statErr, err); err != nil {
			return 0, 0, err
		}
		_, fields, _ := strings.Cut(string(stat), ") ")
		for _, field := range strings.Fields(fields)[11:15] { // utime, stime, cutime and cstime
			ticks, _ := strconv.ParseFloat(field, 64)
			cpu += ticks / 100
		}
		written += numberAfter(string(counters), "write_bytes:")
	}
	return cpu, written, nil
}

// numberAfter returns the number on the line that begins with a label, or 0. It ignores the first line.
func numberAfter(text, label string) (number float64) {
	_, rest, _ := strings.Cut(text, "\n"+label)
	_, _ = fmt.Sscan(rest, &number)
	return number
}

// diskSpace returns the allocated bytes of a directory whose files may disappear meanwhile.
func diskSpace(dir string) (total int64) {
	_ = filepath.WalkDir(dir, func(path string, _ fs.DirEntry, _ error) error {
		var info syscall.Stat_t
		if syscall.Stat(path, &info) == nil {
			total += info.Blocks * 512
		}
		return nil
	})
	return total
}

// openSynced returns a temporary file without a name, whose writes wait for the disk.
func openSynced() (*os.File, error) {
	dir, err := os.MkdirTemp("", "neighbour")
	if err != nil {
		return nil, err
	}
	defer func() { _ = os.RemoveAll(dir) }()
	return os.OpenFile(filepath.Join(dir, "wal"), os.O_CREATE|os.O_WRONLY|syscall.O_DSYNC, 0o600)
}
