package raft

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/lni/dragonboat/v4/plugin/tan"
	pb "github.com/lni/dragonboat/v4/raftpb"
	"golang.org/x/sys/unix"
)

// tanLog creates a data directory of format 2, whose log is stored by Tan (dragonboat's own log store). It opens that
// log the given number of times, and adds one entry each time. The start function opens and closes the directory as
// this version does.
func tanLog(t *testing.T, opened int) (dir string, start func() error, cfg *Config) {
	t.Helper()
	cfg = testConfig(t)
	host, dir := tanHost(t, cfg)
	for i := range opened {
		old, err := tan.Factory.Create(host, nil, []string{dir}, nil)
		if err != nil {
			t.Fatal(err)
		}
		if i == 0 {
			err = old.SaveBootstrapInfo(shardID, 1, pb.Bootstrap{Join: true})
		}
		if err == nil {
			err = old.SaveRaftState(update(pb.State{Term: 2, Commit: uint64(i + 1)}, entry(uint64(i+1), 2, 3000)), 1)
		}
		if err == nil {
			err = old.Close()
		}
		if err != nil {
			t.Fatal(err)
		}
	}

	return dir, func() error {
		s, err := openStore(cfg)
		if err == nil {
			err = s.Close()
		}
		return err
	}, cfg
}

// TestRefusedTakeover checks that the log of an earlier version is rejected if it has lost entries.
func TestRefusedTakeover(t *testing.T) {
	dir, start, cfg := tanLog(t, 1)
	fl, err := openFloor(filepath.Join(cfg.Dir, floorFile))
	if err != nil {
		t.Fatal(err)
	}
	fl.raise(50, 2, 0)
	if err := fl.close(); err != nil {
		t.Fatal(err)
	}

	for range 3 {
		if err := start(); err == nil || !strings.Contains(err.Error(), "had reached index 50") {
			t.Fatalf("starting: got %v, want \"had reached index 50\"", err)
		}
	}

	var size int64
	err = filepath.WalkDir(dir, func(path string, _ os.DirEntry, err error) error {
		var st unix.Stat_t
		if err == nil {
			err = unix.Stat(path, &st)
		}
		size += st.Blocks * 512
		return err
	})
	if err != nil || size > 1<<20 {
		t.Errorf("after the refused starts, the directory has %d bytes (%v); want at most 1 MiB", size, err)
	}
}

// TestDamageThatPanics checks that the calling goroutine survives if Tan panics on a damaged log.
func TestDamageThatPanics(t *testing.T) {
	dir, start, _ := tanLog(t, 3)
	lost, err := filepath.Glob(filepath.Join(dir, tanDir, "*", "*.index"))
	if err != nil || len(lost) == 0 {
		t.Fatalf("no index: %v", err)
	}
	for _, name := range lost {
		if err := os.Remove(name); err != nil {
			t.Fatal(err)
		}
	}

	result := make(chan error, 1)
	go func() {
		defer close(result)
		result <- start()
	}()
	if err := <-result; err == nil || !strings.Contains(err.Error(), "is damaged") {
		t.Errorf("starting without the index files: got %v, want \"is damaged\"", err)
	}
}
