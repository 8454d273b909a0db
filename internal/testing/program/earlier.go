package program

import (
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/raftproxy/raftproxy/internal/sandbox/admit"
	"github.com/raftproxy/raftproxy/internal/testing/need"
)

// Earlier builds the program from an earlier commit of the repository. The sources stay in the user's cache directory,
// because Go compiles a package again if its path changes.
func Earlier(t *testing.T, commit string) string {
	t.Helper()
	need.Program(t, "git")
	admit.Test(t, admit.Build)
	if out, err := exec.Command("git", "cat-file", "-e", commit+"^{commit}").CombinedOutput(); err != nil {
		t.Skipf("this copy of the repository has no commit %s: %v %s", commit, err, out)
	}

	dir, unlock, err := LockCache(commit)
	if err != nil {
		t.Fatal(err)
	}
	defer unlock()

	build := exec.Command("sh", "-ec", `git -C "$(git rev-parse --show-toplevel)" archive "$1" | tar -x -C "$2"; `+
		`cd "$2"; go build -buildvcs=false -ldflags=-w -o raftproxy-earlier ./cmd/raftproxy`, "sh", commit, dir)
	if out, err := build.CombinedOutput(); err != nil {
		t.Fatalf("cannot build the commit %s: %v\n%s", commit, err, out)
	}
	return filepath.Join(dir, "raftproxy-earlier")
}
