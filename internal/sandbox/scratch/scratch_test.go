package scratch

import (
	"os"
	"os/exec"
	"path/filepath"
	"testing"
)

// TestMain also runs as a child process that creates a directory and kills itself, so that it cannot remove it.
func TestMain(m *testing.M) {
	if parent := os.Getenv("SCRATCH_TEST_PARENT"); parent != "" {
		if _, err := New(parent); err != nil {
			panic(err)
		}
		p, _ := os.FindProcess(os.Getpid())
		_ = p.Kill()
		select {}
	}
	os.Exit(m.Run())
}

func TestLeftBehind(t *testing.T) {
	parent := t.TempDir()
	ours, err := New(parent)
	if err != nil {
		t.Fatal(err)
	}
	other := filepath.Join(parent, name+"1.log")
	if err := os.Mkdir(other, 0o700); err != nil {
		t.Fatal(err)
	}

	cmd := exec.Command(os.Args[0])
	cmd.Env = append(os.Environ(), "SCRATCH_TEST_PARENT="+parent)
	if err := cmd.Run(); err == nil {
		t.Fatal("the child has exited normally, want it to be killed")
	}

	all := func() int {
		names, _ := filepath.Glob(filepath.Join(parent, "*"))
		return len(names)
	}
	if n := all(); n != 3 {
		t.Fatalf("%d directories after the child was killed, want 3", n)
	}

	next, err := New(parent)
	if err != nil {
		t.Fatal(err)
	}
	if n := all(); n != 3 {
		t.Errorf("%d directories after the next call of New, want 3: it replaces that of the child", n)
	}
	for _, path := range []string{ours.Path, other, next.Path} {
		if _, err := os.Stat(path); err != nil {
			t.Error(err)
		}
	}

	if err := next.Remove(); err != nil || all() != 2 {
		t.Errorf("Remove: got %v, and %d remaining directories; want nil and 2", err, all())
	}
}
