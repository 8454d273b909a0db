package raft

import (
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"

	"github.com/lni/dragonboat/v4/config"
	sm "github.com/lni/dragonboat/v4/statemachine"
	"github.com/lni/vfs"

	"github.com/raftproxy/raftproxy/internal/sys/durable"
)

// snapshotDir is the file system that the library uses for snapshots. On most file system errors, the library would
// terminate the process or stop permanently. snapshotDir makes such an error abort only the current snapshot, which is
// created or sent again later.
//
// A snapshot becomes valid when Rename gives it its final name. Rename first syncs and verifies the snapshot. For the
// sync, it uses file descriptors that were open during all writes, because a descriptor that is opened later may not
// report an earlier write error. The library's own directory syncs are no-ops.
type snapshotDir struct {
	config.IFS
	root   string // the entry of this directory in its parent is synced already
	freer  *freer
	report func(error)
	verify func(content io.Reader) error // nil if the content is not verified
	hurry  func() bool                   // reports whether a snapshot must be finished as soon as possible

	unfinished atomic.Uint64 // bytes written since a snapshot was last finished or abandoned

	mu      sync.Mutex
	written map[string][]writtenFile // files of unfinished snapshots, by directory
	checked map[string]uint64        // sizes of the snapshot files with verified checksums
}

// writtenFile is an additional descriptor for a file of an unfinished snapshot. It stays open during all writes to the
// file, so that syncing it reports any write error.
type writtenFile struct {
	vfs.File
	name   string
	pieces *pieces
}

func newSnapshotDir(files config.IFS, root string, freer *freer, report func(error)) *snapshotDir {
	return &snapshotDir{
		IFS:     files,
		root:    root,
		freer:   freer,
		report:  report,
		hurry:   func() bool { return false },
		written: make(map[string][]writtenFile),
		checked: make(map[string]uint64),
	}
}

// snapshotError wraps an error so that the library aborts only the current snapshot and keeps running.
type snapshotError struct{ error }

func (g snapshotError) Is(target error) bool { return target == sm.ErrSnapshotAborted }
func (g snapshotError) Unwrap() error        { return g.error }

// abortOn passes err to d.report, and returns it wrapped in a snapshotError. It returns nil if err is nil.
func (d *snapshotDir) abortOn(err error) error {
	if err == nil {
		return nil
	}
	d.report(err)
	return snapshotError{err}
}

// Create implements config.IFS.
func (d *snapshotDir) Create(name string) (vfs.File, error) {
	f, err := d.IFS.Create(name)
	if err != nil {
		return nil, d.abortOn(err)
	}
	witness, err := d.IFS.Open(name)
	if err != nil {
		return nil, d.abortOn(errors.Join(err, f.Close()))
	}

	d.mu.Lock()
	defer d.mu.Unlock()
	dir := filepath.Dir(name)
	p := &pieces{hurry: d.hurry}
	d.written[dir] = append(d.written[dir], writtenFile{witness, name, p})
	return snapshotFile{piecewiseFile{f, p}, d}, nil
}

// OpenForAppend opens a snapshot for the next chunk from another member.
func (d *snapshotDir) OpenForAppend(name string) (vfs.File, error) {
	f, err := d.IFS.OpenForAppend(name)
	if err != nil {
		return nil, err
	}

	d.mu.Lock()
	defer d.mu.Unlock()
	for _, w := range d.written[filepath.Dir(name)] {
		if w.name == name {
			return piecewiseFile{f, w.pieces}, nil
		}
	}
	return f, nil
}

// Rename syncs and verifies a snapshot, and then gives it its final name.
func (d *snapshotDir) Rename(from, to string) error {
	defer d.unfinished.Store(0)
	err := errors.Join(d.syncFiles(from), d.syncDir(from))
	if err == nil && d.verify != nil {
		err = d.verifyFiles(from)
	}

	if err == nil {
		err = d.IFS.Rename(from, to)
	}
	// The new name is durable only when all directories up to the root are synced.
	for dir := to; err == nil && dir != d.root && dir != filepath.Dir(dir); dir = filepath.Dir(dir) {
		err = d.syncDir(filepath.Dir(dir))
	}

	if err != nil {
		_ = d.IFS.Rename(to, from) // the library removes it there
	}
	return d.abortOn(err)
}

// verifyFiles reads the snapshot in a directory, and passes its content to verify.
func (d *snapshotDir) verifyFiles(dir string) error {
	names, err := d.IFS.List(dir)
	for _, name := range names {
		if filepath.Ext(name) == snapshotExt {
			err = errors.Join(err, d.verifyFile(filepath.Join(dir, name)))
		}
	}
	return err
}

func (d *snapshotDir) verifyFile(name string) error {
	f, err := d.IFS.Open(name)
	if err != nil {
		return err
	}
	defer f.Close()

	verified := false
	err = readSnapshot(f, func(content io.Reader) error {
		verified = true
		return d.verify(content)
	})
	if !verified { // the beginning of the file is damaged, and verify must learn of that too
		return d.verify(failingReader{err})
	}
	return err
}

type failingReader struct{ err error }

func (r failingReader) Read([]byte) (int, error) { return 0, r.err }

func (d *snapshotDir) syncDir(name string) error {
	dir, err := d.IFS.OpenDir(name)
	if err != nil {
		return err
	}
	return errors.Join(dir.Sync(), dir.Close())
}

// syncFiles syncs and closes all files that were written in a directory. It fails if one has been deleted or replaced.
func (d *snapshotDir) syncFiles(dir string) (err error) {
	d.mu.Lock()
	files := d.written[dir]
	delete(d.written, dir)
	d.mu.Unlock()
	for _, f := range files {
		if info, statErr := f.Stat(); statErr == nil && durable.Replaced(f.name, info) {
			err = errors.Join(err, fmt.Errorf("%s was deleted or replaced", f.name))
		}
		err = errors.Join(err, f.Sync(), f.Close())
	}
	return err
}

// MkdirAll creates a directory with its parents. It fails if the root is missing, because someone has then moved or
// deleted the data directory.
func (d *snapshotDir) MkdirAll(name string, mode os.FileMode) error {
	if _, err := d.IFS.Stat(d.root); err != nil {
		return d.abortOn(err)
	}
	return d.abortOn(d.IFS.MkdirAll(name, mode))
}

// Remove removes the file that marks a snapshot as unfinished. An error does no harm, since that file is
// ignored at the next start.
func (d *snapshotDir) Remove(name string) error {
	_ = d.IFS.Remove(name)
	return nil
}

// RemoveAll removes a directory. If that fails, the library removes it at the next start.
func (d *snapshotDir) RemoveAll(name string) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.removeLocked(name)
	return nil
}

// removeReceived removes the incomplete snapshots that other members have begun to send to this member.
func (d *snapshotDir) removeReceived() {
	d.mu.Lock()
	defer d.mu.Unlock()
	for dir := range d.written {
		if filepath.Ext(dir) == receivingExt {
			d.removeLocked(dir)
		}
	}
}

func (d *snapshotDir) removeLocked(name string) {
	for _, f := range d.written[name] {
		_ = f.Close()
		d.unfinished.Store(0)
	}
	delete(d.written, name)
	maps.DeleteFunc(d.checked, func(file string, _ uint64) bool { return filepath.Dir(file) == name })

	// A snapshot file is named after its directory. While a snapshot is unfinished, its directory name has an extra
	// suffix, so the path computed here does not exist. The space of an unfinished snapshot is therefore freed at once
	// instead of gradually. That is intended, because the next attempt to write a snapshot may need the space.
	file := filepath.Join(name, filepath.Base(name)+snapshotExt)
	_ = d.freer.remove(name, file, d.IFS.RemoveAll)
}

// OpenDir returns a directory that is not open, because the process may have too many open files.
//
// The library panics if a parent directory is missing when it creates or deletes a snapshot, for example because
// someone has deleted the data directory. So OpenDir pretends that a missing directory exists. If necessary, MkdirAll,
// Create or Rename then aborts the snapshot.
func (d *snapshotDir) OpenDir(name string) (vfs.File, error) {
	info, err := d.IFS.Stat(name)
	if errors.Is(err, os.ErrNotExist) {
		return unopenedDir{info: missingDir{}}, nil
	}
	if err != nil {
		return nil, err
	}
	return unopenedDir{info: info}, nil
}

// missingDir describes a directory that does not exist. The library only calls IsDir.
type missingDir struct{ os.FileInfo }

func (missingDir) IsDir() bool { return true }

// unopenedDir stands in for an open directory. It implements only the methods of vfs.File that the library calls on a
// directory.
type unopenedDir struct {
	vfs.File
	info os.FileInfo
}

func (d unopenedDir) Stat() (os.FileInfo, error) { return d.info, nil }
func (unopenedDir) Sync() error                  { return nil }
func (unopenedDir) Close() error                 { return nil }

// Open opens a file for reading. It first verifies a snapshot file, since the library ends the process if
// a checksum is wrong.
func (d *snapshotDir) Open(name string, options ...vfs.OpenOption) (vfs.File, error) {
	if filepath.Ext(name) == snapshotExt {
		if _, err := d.check(name); err != nil {
			return nil, err
		}
	}
	return d.IFS.Open(name, options...)
}

// check verifies a snapshot file and returns its size. A file that has already been verified is not read again.
func (d *snapshotDir) check(name string) (size uint64, err error) {
	d.mu.Lock()
	size, known := d.checked[name]
	d.mu.Unlock()
	if known {
		return size, nil
	}

	size, err = checkSnapshotFile(d.IFS, name)
	if err != nil {
		return 0, err
	}

	d.mu.Lock()
	defer d.mu.Unlock()
	d.checked[name] = size
	return size, nil
}

// The extensions in the library's file names.
const (
	snapshotExt  = ".gbsnap"    // a snapshot file
	receivingExt = ".receiving" // the directory of a snapshot that another member is sending
)

// snapshotFile is a file that is being written.
type snapshotFile struct {
	vfs.File
	d *snapshotDir
}

func (f snapshotFile) Write(b []byte) (int, error) {
	n, err := f.File.Write(b)
	f.d.unfinished.Add(uint64(n))
	return n, f.d.abortOn(err)
}

func (f snapshotFile) WriteAt(b []byte, at int64) (int, error) {
	n, err := f.File.WriteAt(b, at)
	return n, f.d.abortOn(err)
}

func (f snapshotFile) Sync() error  { return f.d.abortOn(f.File.Sync()) }
func (f snapshotFile) Close() error { return f.d.abortOn(f.File.Close()) }
