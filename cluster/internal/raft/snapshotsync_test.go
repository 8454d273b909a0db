package raft

import (
	"bytes"
	"crypto/rand"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	sm "github.com/lni/dragonboat/v4/statemachine"
	"github.com/lni/vfs"
	"golang.org/x/sys/unix"
)

// syncHook is a file system that calls sync instead of syncing a file that is open for writing.
type syncHook struct {
	vfs.FS
	sync func() error
}

func (h syncHook) Create(name string) (vfs.File, error) {
	f, err := h.FS.Create(name)
	return hookedFile{f, h.sync}, err
}

func (h syncHook) OpenForAppend(name string) (vfs.File, error) {
	f, err := h.FS.OpenForAppend(name)
	return hookedFile{f, h.sync}, err
}

type hookedFile struct {
	vfs.File
	sync func() error
}

func (f hookedFile) Sync() error { return f.sync() }

// writeChunks writes a snapshot as the library does, which reopens the file for each chunk that it has received.
func writeChunks(d *snapshotDir, name string, data []byte, received bool) error {
	f, err := d.Create(name)
	if err != nil {
		return err
	}
	for chunk := range slices.Chunk(data, 1_500_000) {
		if _, err := f.Write(chunk); err != nil {
			return errors.Join(err, f.Close())
		}
		if received {
			_ = f.Close()
			f, err = d.OpenForAppend(name)
			if err != nil {
				return err
			}
		}
	}
	return f.Close()
}

func TestSnapshotIsSyncedInPieces(t *testing.T) {
	data := make([]byte, 14<<20)
	rand.Read(data)
	for name, c := range map[string]struct {
		took  time.Duration
		hurry bool
		third error // result of the third sync
		syncs int
	}{
		"fast disk":   {took: time.Millisecond, syncs: 14},
		"slow disk":   {took: 300 * time.Millisecond, syncs: 3},
		"slow syncs":  {took: 5 * time.Second, syncs: 3},
		"in a hurry":  {hurry: true},
		"full disk":   {third: unix.ENOSPC, syncs: 3},
		"broken disk": {third: unix.EIO, syncs: 3},
	} {
		for _, ext := range []string{".generating", ".receiving"} {
			t.Run(name+ext, func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					syncs := 0
					dir := t.TempDir()
					d := newSnapshotDir(syncHook{vfs.Default, func() error {
						time.Sleep(c.took)
						syncs++
						if syncs == 3 {
							return c.third
						}
						return nil
					}}, dir, nil, func(error) {})
					d.hurry = func() bool { return c.hurry }
					defer d.syncFiles(dir)

					file := filepath.Join(dir, "a"+snapshotExt)
					err := writeChunks(d, file, data, ext == ".receiving")
					if !errors.Is(err, c.third) || syncs != c.syncs {
						t.Fatalf("got %v after %d syncs, want %v after %d", err, syncs, c.third, c.syncs)
					}
					if err != nil && ext == ".generating" && !errors.Is(err, sm.ErrSnapshotAborted) {
						t.Errorf("%v would stop the library", err)
					}
					if got, _ := os.ReadFile(file); err == nil && !bytes.Equal(got, data) {
						t.Error("the file differs from what was written")
					}
				})
			})
		}
	}
}

// TestSyncsStayShort checks that each sync stays short while a snapshot is received on a disk that writes 2 MiB a
// second. A long sync would end the transfer.
func TestSyncsStayShort(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		file := filepath.Join(dir, "a"+snapshotExt)
		var synced int64
		var longest time.Duration
		d := newSnapshotDir(syncHook{vfs.Default, func() error {
			info, err := os.Stat(file)
			if err != nil {
				return err
			}
			took := time.Duration(info.Size()-synced) * time.Second / (2 << 20)
			time.Sleep(took)
			synced = info.Size()
			longest = max(longest, took)
			return nil
		}}, dir, nil, func(error) {})
		d.hurry = func() bool { return false }
		defer d.syncFiles(dir)

		if err := writeChunks(d, file, make([]byte, 40<<20), true); err != nil || longest != maxSyncTime {
			t.Errorf("the longest sync takes %v (%v), want %v", longest, err, maxSyncTime)
		}
	})
}
