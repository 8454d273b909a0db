package raft

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/sys/unix"

	"github.com/raftproxy/raftproxy/internal/sys/durable"
	"github.com/raftproxy/raftproxy/internal/testing/disktest"
)

func noError(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// oldFile creates a sparse file. The returned function reports the file's size even after its deletion. It uses an
// O_PATH descriptor, because the freer would not shrink a file that is open elsewhere.
func oldFile(t *testing.T, size int64) (name string, sizeNow func() int64) {
	name = filepath.Join(t.TempDir(), "old")
	noError(t, errors.Join(os.WriteFile(name, nil, 0o600), os.Truncate(name, size)))
	f, err := os.OpenFile(name, unix.O_PATH, 0)
	noError(t, err)
	t.Cleanup(func() { f.Close() })
	return name, func() int64 {
		synctest.Wait()
		info, err := f.Stat()
		noError(t, err)
		return info.Size()
	}
}

func never() bool { return false }

func TestFreeingInSteps(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newFreer(never)
		defer r.close()
		a, sizeA := oldFile(t, 3*freeStep)
		b, sizeB := oldFile(t, 2*freeStep)
		noError(t, errors.Join(r.remove(a, a, os.Remove), r.remove(b, b, os.Remove)))
		for want := int64(4 * freeStep); want >= 0; want -= freeStep {
			if got := sizeA() + sizeB(); got != want {
				t.Fatalf("%d bytes are left, want %d", got, want)
			}
			time.Sleep(freePause)
		}

		synctest.Wait()
		const large = 4 * freeStep * backlogSteps
		c, sizeC := oldFile(t, large)
		noError(t, r.remove(c, c, os.Remove))
		if got := large - sizeC(); got != 4*freeStep {
			t.Errorf("with a large backlog, a step has freed %d bytes, want %d", got, 4*freeStep)
		}
	})
}

func TestFreeingLeavesNeededFilesWhole(t *testing.T) {
	for _, why := range []string{"reader", "late reader", "hard link", "failed deletion", "failed sync", "overdue"} {
		t.Run(why, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				r := newFreer(never)
				name, size := oldFile(t, 3*freeStep)
				read := func() {
					f, err := os.Open(name)
					noError(t, err)
					t.Cleanup(func() { f.Close() })
				}
				unlink := os.Remove
				switch why {
				case "reader":
					read()
				case "late reader":
					unlink = func(name string) error { read(); return os.Remove(name) }
				case "hard link":
					noError(t, os.Link(name, name+".copy"))
				case "failed deletion":
					unlink = func(string) error { return unix.EIO }
				case "failed sync":
					r.syncDir = func(string) error { return unix.EIO }
				case "overdue":
					r.syncDir = func(string) error { time.Sleep(freeWithin); return nil }
				}

				if err := r.remove(name, name, unlink); (err != nil) != (why == "failed deletion") {
					t.Errorf("remove returned %v", err)
				}
				r.worker.Wait()
				if got := size(); got != 3*freeStep {
					t.Errorf("the file was truncated to %d bytes", got)
				}
			})
		})
	}
}

func TestFreeingOnFullDisk(t *testing.T) {
	dir := disktest.Small(t, 32)
	name := filepath.Join(dir, "old")
	write := func() error { return os.WriteFile(name, make([]byte, 30<<20), 0o600) }
	synctest.Test(t, func(t *testing.T) {
		var short atomic.Bool
		r := newFreer(short.Load)
		noError(t, write())
		for _, freeAll := range []func(){
			func() { short.Store(true); time.Sleep(freePause); synctest.Wait(); short.Store(false) },
			r.close,
		} {
			noError(t, r.remove(name, name, os.Remove))
			if err := write(); !errors.Is(err, unix.ENOSPC) {
				t.Errorf("got %v while the old file takes the space, want ENOSPC", err)
			}
			freeAll()
			noError(t, write())
		}
	})
}

// TestPowerLostWhileFreeing cuts the power while a large file is deleted and then shrunk in steps. The cut comes before
// the deletion is durable, or after one of the steps. Afterwards, the file must be either complete, or gone with its
// disk space free.
func TestPowerLostWhileFreeing(t *testing.T) {
	const size = 3 * freeStep
	disk := disktest.New(t)
	free := func() int64 {
		var stat unix.Statfs_t
		noError(t, errors.Join(durable.SyncDir(disk.Dir), unix.Statfs(disk.Dir, &stat)))
		return int64(stat.Bfree) * stat.Bsize
	}
	before := free()
	dir := filepath.Join(disk.Dir, "snapshot")
	name := filepath.Join(dir, "old")

	for steps := range 4 {
		noError(t, durable.MkdirAll(disk.Dir, dir))
		noError(t, durable.Write(name, 0o600, func(f *os.File) error {
			_, err := f.Write(make([]byte, size))
			return err
		}))
		synctest.Test(t, func(t *testing.T) {
			r := newFreer(never)
			defer r.close()
			r.syncDir = func(name string) error { time.Sleep(freePause); return durable.SyncDir(name) }
			noError(t, r.remove(dir, name, os.RemoveAll))
			time.Sleep(time.Duration(steps) * freePause)
			synctest.Wait()
			disk.CutPower()
		})
		disk.Mount()

		switch info, err := os.Stat(name); {
		case errors.Is(err, fs.ErrNotExist):
			if lost := before - free(); lost >= freeStep {
				t.Errorf("after %d steps, %d bytes are lost", steps, lost)
			}
		case err != nil:
			t.Fatal(err)
		case steps > 0 || info.Size() != size:
			t.Errorf("after %d steps, the file is back with %d bytes", steps, info.Size())
		}
	}
}
