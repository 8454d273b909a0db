package pgtest

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"github.com/raftproxy/raftproxy/internal/sys/child"
	"github.com/raftproxy/raftproxy/internal/testing/need"
)

// newManagedServer returns a server that counts as managed by Patroni, and has no process yet.
func newManagedServer(t *testing.T) *Server {
	t.Helper()
	_, err := BinDir()
	need.Installed(t, err)
	s, err := newServer(Options{})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = s.Close() })
	s.patroni = filepath.Join(s.dir, "patroni.yml")
	return s
}

// After a crash, postmaster.pid may name an unrelated process, which must survive the end of the server.
func TestCloseSparesReusedPid(t *testing.T) {
	s := newManagedServer(t)
	if err := s.launch(syscall.SIGTERM, "false"); err != nil {
		t.Fatal(err)
	}
	<-s.Done()
	other, err := child.Start(exec.Command("sleep", "3600"), syscall.SIGKILL)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = other.Kill() })
	if err := os.Mkdir(s.DataDir(), 0o700); err != nil {
		t.Fatal(err)
	}
	text := fmt.Appendf(nil, "%d\n%s\n", other.Pid(), s.DataDir())
	if err := os.WriteFile(filepath.Join(s.DataDir(), "postmaster.pid"), text, 0o600); err != nil {
		t.Fatal(err)
	}

	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	if state, _, ok := child.State(other.Pid()); !ok || state == 'Z' {
		t.Error("Close has killed the unrelated process")
	}
}

// initdb removes its files in /dev/shm after SIGTERM, but not after SIGKILL. Close must let it do so, and wait for it.
func TestCloseLetsInitdbCleanUp(t *testing.T) {
	s := newManagedServer(t)
	dir, err := s.acc.tempDir("")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = os.RemoveAll(dir) })
	file := filepath.Join(dir, "segment")
	const initdb = `trap 'trap "" TERM; sleep 0.2; rm "$0"; exit' TERM; : >"$0"; while :; do sleep 0.05; done`
	const patroni = `sh -c "$0" "$1" & wait`
	if err := s.launch(syscall.SIGTERM, "sh", "-c", patroni, initdb, file); err != nil {
		t.Fatal(err)
	}
	for deadline := time.Now().Add(startLimit); ; time.Sleep(pollEvery) {
		if _, err := os.Stat(file); err == nil {
			break
		}
		if time.Now().After(deadline) {
			t.Fatalf("the stand-in for initdb has not created its file:\n%s", s.LogTail())
		}
	}

	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	if _, err := os.Stat(file); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("the file of initdb after Close: %v, want it to be removed", err)
	}
}
