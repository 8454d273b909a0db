package main

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
)

// hits compares the hit ratio of Django's cache with a Redis that evicts. Redis runs twice: with the quota as its
// limit, and with a limit at which it uses about as much memory as a node.
func hits(ctx context.Context, t *trial) error {
	const quota = 16 << 20
	g, err := t.start(ctx, group.Options{Nodes: 3, OneServer: true, Args: func(*group.Node) []string {
		return []string{"--quota", strconv.Itoa(quota)}
	}})
	if err != nil {
		return err
	}
	leader, err := g.Leader(ctx)
	if err != nil {
		return err
	}
	node := g.After(leader)
	if _, err := node.Client().AddCache(ctx, "cache/"); err != nil {
		return err
	}

	t.row("CACHE\tLIMIT, MIB\tHITS\tMEDIAN MEMORY, MIB\tHIGHEST")
	used, err := t.requestPages(ctx, "raftproxy", quota, node.URL(), func() (int64, error) { return nodeMemory(node) })
	if err != nil {
		return err
	}

	usedByRedis, err := t.requestFromRedis(ctx, quota)
	if err != nil {
		return err
	}
	overhead := usedByRedis - quota
	_, err = t.requestFromRedis(ctx, used-overhead)
	return err
}

// requestFromRedis is like requestPages, for a new Redis that evicts at a limit.
func (t *trial) requestFromRedis(ctx context.Context, limit int64) (int64, error) {
	var redis *exec.Cmd
	address, err := t.startServer(func(port string) *exec.Cmd {
		redis = exec.Command(storeTools+"/python/bin/redis-server", "--bind", "127.0.0.1", "--port", port,
			"--save", "", "--maxmemory", strconv.FormatInt(limit, 10), "--maxmemory-policy", "allkeys-lru")
		return redis
	})
	if err != nil {
		return 0, err
	}
	memory := func() (int64, error) { return unsharedMemory(redis.Process.Pid) }
	return t.requestPages(ctx, "Redis", limit, "redis://"+address, memory)
}

// requestPages runs hits.py, samples the memory of the cache meanwhile, and adds a row. It returns the median memory.
func (t *trial) requestPages(
	ctx context.Context, name string, limit int64, url string, memory func() (int64, error),
) (int64, error) {
	cmd := exec.CommandContext(ctx, storeTools+"/python/bin/python", "bench/measure/hits.py", url)
	cmd.Env = append(os.Environ(), "PYTHONPATH=client/django", "PYTHONDONTWRITEBYTECODE=1")
	var out strings.Builder
	cmd.Stdout, cmd.Stderr = &out, os.Stderr
	done := make(chan error, 1)
	go func() { done <- cmd.Run() }()

	var samples []int64
	for ; len(samples) == 0 || len(done) == 0; time.Sleep(100 * time.Millisecond) {
		sample, err := memory()
		if err != nil {
			return 0, err
		}
		samples = append(samples, sample)
	}
	if err := <-done; err != nil {
		return 0, fmt.Errorf("hits.py: %w", err)
	}

	samples = slices.Sorted(slices.Values(samples[len(samples)/2:])) // the cache fills during the first half
	median := samples[len(samples)/2]
	t.row("%s\t%d\t%s\t%d\t%d", name, limit>>20, strings.TrimSpace(out.String()), median>>20, slices.Max(samples)>>20)
	return median, nil
}

// unsharedMemory returns the resident bytes of a process, without its shared memory.
func unsharedMemory(pid int) (total int64, err error) {
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	if err != nil {
		return 0, err
	}
	for _, field := range []string{"RssAnon:", "RssFile:"} {
		_, rest, _ := strings.Cut(string(status), field)
		var kib int64
		if _, err := fmt.Sscan(rest, &kib); err != nil {
			return 0, fmt.Errorf("reading %s %w", field, err)
		}
		total += kib << 10
	}
	return total, nil
}

// nodeMemory returns the resident bytes of a node, including all pages of its files in shared memory.
func nodeMemory(n *group.Node) (int64, error) {
	total, err := unsharedMemory(n.Pid())
	if err != nil {
		return 0, err
	}
	files, err := filepath.Glob(filepath.Join(filepath.Dir(n.ShmPath()), "*"))
	for _, file := range files {
		var info syscall.Stat_t
		if syscall.Stat(file, &info) == nil { // the node may have replaced the file
			total += info.Blocks * 512
		}
	}
	return total, err
}
