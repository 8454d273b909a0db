package faults

import (
	"bytes"
	"context"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/raftproxy/raftproxy/client"
	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/testing/e2e"
	"github.com/raftproxy/raftproxy/internal/testing/need"
)

var kills = flag.Int("segment.kills", 5, "how often the node is killed while programs read its shared memory")

// TestProgramsOutliveNodes kills a node repeatedly while a C program and a Go program use its table through shared
// memory. The programs must never see the table go back to an earlier state, and every acknowledged set must be present
// after each restart.
func TestProgramsOutliveNodes(t *testing.T) {
	need.CI(t)
	t.Parallel()
	g := e2e.NewGroup(t, group.Options{Nodes: 1})
	n := g.Nodes()[0]

	table, err := client.Open(n.ShmPath())
	if err != nil {
		t.Fatal(err)
	}
	defer table.Close()
	if info, err := os.Stat(table.Header().Socket); err != nil || info.Mode().Perm() != 0o660 {
		t.Errorf("the socket must have the mode 0660: %v, %v", info, err)
	}

	program := filepath.Join(t.TempDir(), "reader")
	build := exec.CommandContext(t.Context(), "gcc", "-std=c11", "-O2", "-I../../../capi",
		"../../../shm/testdata/creader.c", "../../../capi/segment.c", "../../../capi/calls.c", "-o", program)
	if out, err := build.CombinedOutput(); err != nil {
		t.Fatalf("cannot compile the C program: %v\n%s", err, out)
	}

	reader := exec.CommandContext(t.Context(), program, "count", n.ShmPath(), strconv.Itoa(60+30**kills))
	said := &bytes.Buffer{}
	reader.Stdout = said
	reader.Stderr = said
	if err := reader.Start(); err != nil {
		t.Fatal(err)
	}

	count, unknown := 0, 0
	for range *kills {
		ctx, cancel := context.WithCancel(t.Context())
		ended := make(chan struct{})
		go func() {
			defer close(ended)
			for ctx.Err() == nil {
				err := table.Set(t.Context(), []byte("count"), strconv.AppendInt(nil, int64(count+unknown+1), 10))
				var e *client.Error
				switch {
				case err == nil:
					count += unknown + 1
					unknown = 0
				case errors.As(err, &e) && e.Unknown():
					unknown++
				}
			}
		}()

		time.Sleep(time.Duration(rand.IntN(100)) * time.Millisecond) // kill the node at a random moment
		if err := n.Kill(); err != nil {
			t.Fatal(err)
		}
		cancel()
		<-ended
		if got, _ := table.Get(nil, []byte("count")); !between(got, count, count+unknown) {
			t.Fatalf("without a node: %s, %d sets were acknowledged", got, count)
		}

		if err := errors.Join(n.Start(t.Context()), n.WaitReady(t.Context())); err != nil {
			t.Fatal(err)
		}
		got, _ := table.Get(nil, []byte("count"))
		listed := e2e.MustPsql(t, n.URL(), "select raftable('count')")
		if !between(got, count, count+unknown) || listed != string(got) {
			t.Fatalf("the node is back with %s, the segment with %s, %d sets were acknowledged", listed, got, count)
		}
		count, _ = strconv.Atoi(string(got))
		unknown = 0
	}

	if err := table.Set(t.Context(), []byte("end"), nil); err != nil {
		t.Fatal(err)
	}
	if err := reader.Wait(); err != nil {
		t.Errorf("the C program failed: %v\n%s", err, said)
	}
	t.Logf("%d kills, %d sets", *kills, count)
}

func between(text []byte, least, most int) bool {
	n, err := strconv.Atoi(fmt.Sprint("0", string(text)))
	return err == nil && n >= least && n <= most
}

// TestProgramsTakeTurns checks that a lock serializes local clients on two nodes that increment a counter. Each holder
// must get a higher fencing token than the previous holder, and see its write.
func TestProgramsTakeTurns(t *testing.T) {
	need.CI(t)
	t.Parallel()
	const workers, turns = 3, 20
	g := e2e.NewGroup(t, group.Options{Nodes: 2})

	var running sync.WaitGroup
	var last uint64 // the latest fencing token; guarded by the lock under test
	for _, n := range g.Nodes() {
		table, err := client.Open(n.ShmPath())
		if err != nil {
			t.Fatal(err)
		}
		defer table.Close()
		for range workers {
			running.Go(func() {
				for range turns {
					lock, err := table.Lock(t.Context(), "turn")
					if err != nil {
						t.Error(err)
						return
					}

					if lock.Token <= last {
						t.Errorf("got the token %d, want one above %d", lock.Token, last)
					}
					last = lock.Token

					text, _ := table.Get(nil, []byte("turns"))
					count, _ := strconv.Atoi(string(text))
					if err := table.Set(t.Context(), []byte("turns"), strconv.AppendInt(nil, int64(count+1), 10)); err != nil {
						t.Error(err)
					}
					lock.Unlock()
				}
			})
		}
	}

	running.Wait()
	got := e2e.MustPsql(t, g.Nodes()[0].URL(), "select raftable('turns', timeout_ms => 60000)")
	if got != strconv.Itoa(2*workers*turns) {
		t.Errorf("the programs have counted %s turns, want %d", got, 2*workers*turns)
	}
}
