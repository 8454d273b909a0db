// Package e2e has the helpers of the tests that run the real program. Its processes use real PostgreSQL servers, and
// their clients are psql and pgx. The package knows a node only from outside.
package e2e

import (
	"errors"
	"fmt"
	"log"
	"os"
	"os/signal"
	"path"
	"path/filepath"
	"runtime"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/raftproxy/raftproxy/internal/sandbox/scratch"
	"github.com/raftproxy/raftproxy/internal/testing/program"
)

// binary is the path of the program under test.
var binary string

// Main builds the program and runs the tests of a package. Its TestMain must call it.
func Main(m *testing.M) {
	dir, err := scratch.New(os.TempDir())
	if err != nil {
		log.Fatal(err)
	}
	defer func() { _ = dir.Remove() }()

	binary, err = program.Install(dir.Path)
	err = errors.Join(err,
		os.Chmod(dir.Path, 0o755), // an ordinary user runs the program, too
		// By default, a program with the race detector sleeps for a second before it exits.
		os.Setenv("GORACE", "atexit_sleep_ms=0 "+os.Getenv("GORACE")),
	)
	if err != nil {
		log.Fatal(err)
	}

	// A shell ignores SIGINT in its background jobs, and their children inherit that. They do not inherit a handler.
	if signal.Ignored(os.Interrupt) {
		signal.Notify(make(chan os.Signal, 1), os.Interrupt)
	}
	m.Run()
}

// Program returns the path of the program under test. Its directory is removed after the last test.
func Program() string {
	if err := dependOnSources(); err != nil {
		log.Fatal(err)
	}
	return binary
}

var dependOnSources = sync.OnceValue(program.DependOnSources)

// PathVariable returns an entry for the environment of a shell that runs the program as "raftproxy".
func PathVariable() string { return "PATH=" + filepath.Dir(Program()) + ":" + os.Getenv("PATH") }

// slots is the number of tests that may run nodes at the same time, in all packages together. Most of them mostly wait.
var slots = max(8, runtime.NumCPU())

// admitted has the names of the running tests that have a slot.
var admitted sync.Map

// Admit waits until the test has a slot. Go's -parallel only limits the tests of one package,
// and many more nodes would starve each other. Subtests share the slot of their parent.
func Admit(t *testing.T) {
	t.Helper()
	for name := t.Name(); name != "."; name = path.Dir(name) {
		if _, ok := admitted.Load(name); ok {
			return
		}
	}

	_, leaveQueue, err := program.LockCache("slots") // only the first test in the queue polls
	if err != nil {
		t.Fatal(err)
	}
	defer leaveQueue()

	for ; ; time.Sleep(50 * time.Millisecond) {
		for slot := range slots {
			_, release, err := program.TryLockCache(fmt.Sprint("slots/", slot))
			if errors.Is(err, syscall.EWOULDBLOCK) {
				continue
			}
			if err != nil {
				t.Fatal(err)
			}
			admitted.Store(t.Name(), true)
			t.Cleanup(func() {
				admitted.Delete(t.Name())
				release()
			})
			return
		}
	}
}
