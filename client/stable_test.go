package client_test

import (
	"os/exec"
	"path/filepath"
	"testing"
	"time"

	"github.com/raftproxy/raftproxy/shm"
)

// TestStableAPI checks that a program that uses all of the stable API still compiles and prints the same output.
func TestStableAPI(t *testing.T) {
	path := filepath.Join(t.TempDir(), "table")
	w, err := shm.Create(shm.Options{Path: path})
	if err != nil {
		t.Fatal(err)
	}
	defer w.Close()

	for i, key := range []string{"b", "a", "c"} {
		if err := w.Put(uint64(i+1), []byte(key), []byte("value "+key), shm.Note{Changed: 5, Token: uint64(i)}); err != nil {
			t.Fatal(err)
		}
	}
	w.Commit(3)
	w.Heartbeat(time.Unix(1, 0))

	program := filepath.Join(t.TempDir(), "stable")
	out, err := exec.CommandContext(t.Context(), "go", "build", "-ldflags=-s -w", "-o", program, "./testdata/stable").
		CombinedOutput()
	if err != nil {
		t.Fatalf("a program that uses the stable API no longer compiles: %v\n%s", err, out)
	}

	const want = `value b true 7 3
[3 3 3 24] -1 true 1 true
[3 3 24] 3 true
value a true
all a b c
entries 3 sum 6
rows a=value a b=value b c=value c
Set 57014 Nothing was set.
Delete 57014 Nothing was set.
Sync 57014 Nothing was set.
value c true c 3 5 2
latest a c
rows b=value b
rows a=value a b=value b c=value c
CompareAndSet 57014 false
Lease 57014 false
Lock 57014 false
Changes 57014 false
SetExpiring 57014 false
CompareAndSetExpiring 57014 false
CompareAndSetAll 57014 false
Add 57014 false
TryLock 57014 false
`
	got, err := exec.CommandContext(t.Context(), program, path).CombinedOutput()
	if err != nil || string(got) != want {
		t.Errorf("%v\n%s\nwant\n%s", err, got, want)
	}
}
