package node

import (
	"os"
	"path/filepath"
	"runtime/debug"
	"strconv"
	"strings"

	"github.com/raftproxy/raftproxy/cluster"
	"github.com/raftproxy/raftproxy/internal/config"
)

// setHeapLimit sets the memory limit of the Go runtime, so that it collects garbage in time. More than half of the
// process's memory limit is left for memory that the runtime does not count, above all the table. GOMEMLIMIT in the
// environment takes precedence.
func setHeapLimit(s *config.Settings) {
	if os.Getenv("GOMEMLIMIT") == "" {
		debug.SetMemoryLimit(cluster.HeapMemory(int64(memoryLimit(s))))
	}
}

// sessionMemory returns the memory limit of the sessions. It is only a quarter of the total, because data may be copied
// during processing, and the copies remain garbage for a while.
func sessionMemory(s *config.Settings) int64 { return int64(memoryLimit(s)) / 4 }

// memoryLimit returns the memory limit of the process: the minimum of the machine's memory, the limit of the cgroup
// and the setting.
func memoryLimit(s *config.Settings) config.Size {
	available := availableMemory("/")
	if s.MemoryLimit > 0 {
		return min(s.MemoryLimit, available)
	}
	return available
}

// fallbackMemory is the assumed memory if the kernel does not report it.
const fallbackMemory = 4 << 30

// availableMemory returns the minimum of the machine's memory and the limits of the cgroup. It reads them from proc and
// sys in the directory root.
func availableMemory(root string) config.Size {
	limit := config.Size(fallbackMemory)
	for line := range strings.Lines(readFile(root, "proc/meminfo")) {
		if f := strings.Fields(line); len(f) > 1 && f[0] == "MemTotal:" {
			if kib, err := strconv.ParseInt(f[1], 10, 53); err == nil {
				limit = config.Size(kib << 10)
			}
		}
	}

	lower := func(file string) {
		if n, err := strconv.ParseInt(strings.TrimSpace(readFile(root, file)), 10, 64); err == nil && n > 0 {
			limit = min(limit, config.Size(n))
		}
	}

	for line := range strings.Lines(readFile(root, "proc/self/cgroup")) {
		f := strings.SplitN(strings.TrimSpace(line), ":", 3)
		if len(f) < 3 {
			continue
		}
		// The limits of all parent cgroups apply, too. In a container, the files of its own cgroup are at the top.
		for dir := f[2]; ; dir = filepath.Dir(dir) {
			switch f[1] {
			case "": // version 2. Above memory.high, the kernel slows processes down
				lower(filepath.Join("sys/fs/cgroup", dir, "memory.max"))
				lower(filepath.Join("sys/fs/cgroup", dir, "memory.high"))
			case "memory":
				lower(filepath.Join("sys/fs/cgroup/memory", dir, "memory.limit_in_bytes"))
			}
			if dir == "/" || dir == "." {
				break
			}
		}
	}
	return limit
}

func readFile(root, name string) string {
	b, _ := os.ReadFile(filepath.Join(root, name)) // empty if the file does not exist
	return string(b)
}
