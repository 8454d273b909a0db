package node

import (
	"os"
	"path/filepath"
	"syscall"
	"testing"
)

// TestListenPrivate checks that a socket is closed to other users before any chmod, whatever the umask is. The umask
// applies to the whole process, so the test does not run in parallel.
func TestListenPrivate(t *testing.T) {
	path := filepath.Join(t.TempDir(), "s")
	defer syscall.Umask(syscall.Umask(0))

	l, err := listenPrivate(path)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = l.Close() }()

	info, err := os.Stat(path)
	if err != nil {
		t.Fatal(err)
	}
	if got := info.Mode().Perm(); got != 0o600 {
		t.Errorf("a new socket has the mode %#o, want 0600", got)
	}
}
