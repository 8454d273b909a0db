package raft

import (
	"path/filepath"
	"testing"

	"github.com/lni/vfs"
)

// TestSyncOfRemovedDirectory checks that opening and syncing a removed directory succeeds. The library syncs the parent
// directory after it has deleted a snapshot that it was sending, and ends the process if that fails.
func TestSyncOfRemovedDirectory(t *testing.T) {
	t.Parallel()
	root := t.TempDir()
	d := newSnapshotDir(vfs.Default, root, nil, func(err error) { t.Errorf("reported: %v", err) })

	dir, err := d.OpenDir(filepath.Join(root, "snapshot-1-1"))
	noError(t, err)
	info, err := dir.Stat()
	noError(t, err)
	if !info.IsDir() {
		t.Error("IsDir is false, want true")
	}
	noError(t, dir.Sync())
	noError(t, dir.Close())
}
