package cluster

import (
	"errors"
	"path/filepath"
	"sync/atomic"
	"testing"

	"github.com/lni/vfs"

	"github.com/raftproxy/raftproxy/internal/testing/disktest"
	"github.com/raftproxy/raftproxy/internal/testing/need"
)

// pieceWatcher is a file system that calls synced after each sync of a snapshot that is being written.
type pieceWatcher struct {
	vfs.FS
	synced func()
}

func (w pieceWatcher) Create(name string) (vfs.File, error) {
	f, err := w.FS.Create(name)
	if err != nil || filepath.Ext(name) != ".gbsnap" {
		return f, err
	}
	return watchedPieces{f, w.synced}, nil
}

type watchedPieces struct {
	vfs.File
	synced func()
}

func (f watchedPieces) Sync() error {
	defer f.synced()
	return f.File.Sync()
}

// TestPowerLostBetweenPieces cuts the power while a member writes a snapshot, which it syncs to disk piece by piece.
// The cut comes right after the first sync. The member must restart with all its keys.
func TestPowerLostBetweenPieces(t *testing.T) {
	need.CI(t)
	t.Parallel()
	disk := disktest.New(t)
	var cut atomic.Bool
	cutOnce := func() {
		if !cut.Load() {
			disk.CutPower()
			cut.Store(true)
		}
	}
	g := startGroup(t, 1, func(c *Config) {
		c.DataDir = filepath.Join(disk.Dir, "data")
		// Report plenty of free disk space. A node that is short of space writes its snapshot at full speed (see
		// snapshotIsUrgent), and this test needs a snapshot that is written in pieces.
		c.test.freeSpace = func() uint64 { return 1 << 40 }
		c.test.raft.Files = func(files vfs.FS) vfs.FS { return pieceWatcher{files, cutOnce} }
	})
	const keys = 200
	mustChangeAll(t, g.nodes[1], valuesOf("k", keys, 20_000))

	g.nodes[1].beginSnapshot()
	poll(t, "the power is cut", func() error {
		if !cut.Load() {
			return errors.New("no piece was synced")
		}
		return nil
	})
	revision := g.nodes[1].reader.Revision()
	_ = g.nodes[1].Close() // Close may fail, since the disk has no power
	delete(g.nodes, 1)
	disk.Mount()
	g.clearSharedMemory(1)

	watchStart(t, g.start(1), revision)
	g.awaitReady()
	if got := len(g.agree()); got != keys {
		t.Errorf("the table has %d keys, want %d", got, keys)
	}
}
