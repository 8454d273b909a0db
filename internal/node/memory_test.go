package node

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/raftproxy/raftproxy/internal/config"
)

// TestAvailableMemory checks which limit applies to a process, for several machines and cgroups.
func TestAvailableMemory(t *testing.T) {
	machine := "MemFree: 1 kB\nMemTotal:       8388608 kB\n"
	for _, c := range []struct {
		name  string
		files map[string]string
		want  config.Size
	}{
		{"nothing is known", nil, fallbackMemory},
		{"a machine", map[string]string{"proc/meminfo": machine, "proc/self/cgroup": "0::/\n"}, 8 << 30},
		{"a container", map[string]string{
			"proc/meminfo":             machine,
			"proc/self/cgroup":         "0::/\n",
			"sys/fs/cgroup/memory.max": "1073741824\n",
		}, 1 << 30},
		{"a service without a limit", map[string]string{
			"proc/meminfo":     machine,
			"proc/self/cgroup": "0::/system.slice/raftproxy.service\n",
			"sys/fs/cgroup/system.slice/raftproxy.service/memory.max": "max\n",
		}, 8 << 30},
		{"a slice with a limit", map[string]string{
			"proc/meminfo":     machine,
			"proc/self/cgroup": "0::/system.slice/raftproxy.service\n",
			"sys/fs/cgroup/system.slice/raftproxy.service/memory.max": "max\n",
			"sys/fs/cgroup/system.slice/memory.max":                   "2147483648\n",
		}, 2 << 30},
		{"a service with a lower memory.high", map[string]string{
			"proc/meminfo":     machine,
			"proc/self/cgroup": "0::/system.slice/raftproxy.service\n",
			"sys/fs/cgroup/system.slice/raftproxy.service/memory.max":  "2147483648\n",
			"sys/fs/cgroup/system.slice/raftproxy.service/memory.high": "1073741824\n",
		}, 1 << 30},
		{"a cgroup of version 1 whose parent has a lower limit", map[string]string{
			"proc/meminfo":     machine,
			"proc/self/cgroup": "4:memory:/a/b\n",
			"sys/fs/cgroup/memory/a/b/memory.limit_in_bytes": "536870912\n",
			"sys/fs/cgroup/memory/a/memory.limit_in_bytes":   "268435456\n",
		}, 256 << 20},
		{"cgroups of version 1", map[string]string{
			"proc/meminfo":     machine,
			"proc/self/cgroup": "5:cpu:/a\n4:memory:/a\n",
			"sys/fs/cgroup/memory/a/memory.limit_in_bytes": "536870912\n",
			"sys/fs/cgroup/memory/memory.limit_in_bytes":   "9223372036854771712\n",
		}, 512 << 20},
	} {
		root := t.TempDir()
		for name, text := range c.files {
			path := filepath.Join(root, name)
			if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
				t.Fatal(err)
			}
			if err := os.WriteFile(path, []byte(text), 0o644); err != nil {
				t.Fatal(err)
			}
		}
		if got := availableMemory(root); got != c.want {
			t.Errorf("%s: %v, want %v", c.name, got, c.want)
		}
	}
}
