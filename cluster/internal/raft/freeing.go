package raft

import (
	"os"
	"path/filepath"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"github.com/raftproxy/raftproxy/cluster/internal/raftlog"
	"github.com/raftproxy/raftproxy/internal/sys/durable"
)

const (
	freeStep     = 2 << 20               // least number of bytes that a step frees
	backlogSteps = 256                   // a step frees at least the backlog divided by this
	freePause    = 50 * time.Millisecond // time between two steps
	freeWithin   = time.Minute           // time after which the rest of a file is freed at once
)

// freer frees the disk space of deleted files gradually. If a file system frees hundreds of MiB at once, all syncs on
// that file system may block for half a second.
//
// The freer keeps a deleted file open, and truncates it in steps. Closing the file frees the remaining space, and is
// always safe. So the freer handles every error by closing the file. For the same reason, no space is leaked if the
// process exits.
type freer struct {
	hurry   func() bool // reports whether all space is needed now
	syncDir func(name string) error
	closing chan struct{}
	worker  sync.WaitGroup

	mu      sync.Mutex
	queue   []deletedFile // the worker runs while this is not empty, and works on the first
	backlog int64         // total size of the files after the first
	closed  bool
}

type deletedFile struct {
	*os.File
	size   int64
	parent string // syncing this directory makes the deletion durable
	since  time.Time
}

func newFreer(hurry func() bool) *freer {
	return &freer{hurry: hurry, syncDir: durable.SyncDir, closing: make(chan struct{})}
}

// remove deletes path by calling unlink, and frees the disk space of file gradually afterwards. path is either file
// itself or the directory that contains file.
func (r *freer) remove(path, file string, unlink func(string) error) error {
	f, size := r.hold(file)
	err := unlink(path)
	if f != nil && (err != nil || !r.add(deletedFile{f, size, filepath.Dir(path), time.Now()})) {
		_ = f.Close()
	}
	return err
}

// hold opens a file, so that deleting it does not free its space yet, and returns the open file and its size. It
// returns a nil file if the space should be freed at once instead.
func (r *freer) hold(name string) (*os.File, int64) {
	info, err := os.Lstat(name)
	if err != nil || info.Size() <= freeStep || r.hurry() {
		return nil, 0
	}
	f, err := os.OpenFile(name, os.O_WRONLY|unix.O_NOFOLLOW|unix.O_NONBLOCK, 0)
	if err != nil {
		return nil, 0
	}
	if !onlyUser(f) {
		_ = f.Close()
		return nil, 0
	}
	return f, info.Size()
}

// add queues a deleted file. It returns false if the freer has been closed.
func (r *freer) add(f deletedFile) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.closed {
		return false
	}

	r.queue = append(r.queue, f)
	if len(r.queue) == 1 {
		r.worker.Go(func() { r.work(f) })
	} else {
		r.backlog += f.size
	}
	return true
}

// work frees the queued files in order, starting with f, until the queue is empty.
func (r *freer) work(f deletedFile) {
	for more := true; more; f, more = r.next() {
		r.shrink(f)
		_ = f.Close()
	}
}

// next removes the first file from the queue, and returns the next file if there is one.
func (r *freer) next() (deletedFile, bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.queue = r.queue[1:]
	if len(r.queue) == 0 {
		return deletedFile{}, false
	}
	r.backlog -= r.queue[0].size
	return r.queue[0], true
}

// shrink truncates a file in steps. It stops early if truncating is not safe, or if the remaining space must be freed
// at once.
func (r *freer) shrink(f deletedFile) {
	// Make the deletion durable first. Otherwise the file could reappear after a power failure, and would look damaged
	// because it has been truncated.
	if r.step(f) == 0 || r.syncDir(f.parent) != nil || !nameless(f.File) || !onlyUser(f.File) {
		return
	}

	for step := r.step(f); step > 0; step = r.step(f) {
		f.size -= step
		// Without the sync, the file system would batch many truncations and free their space all at once.
		if f.Truncate(f.size) != nil || f.Sync() != nil {
			return
		}
		select {
		case <-time.After(freePause):
		case <-r.closing:
		}
	}
}

// step returns the number of bytes to truncate next from f, which is the first file in the queue. It returns 0 if f
// should be closed now.
func (r *freer) step(f deletedFile) int64 {
	r.mu.Lock()
	closed, backlog := r.closed, r.backlog+f.size
	r.mu.Unlock()
	if closed || r.hurry() || time.Since(f.since) >= freeWithin {
		return 0
	}
	return min(f.size, max(freeStep, backlog/backlogSteps))
}

// close immediately frees the space of all queued files. Files that are removed after close are not freed gradually.
func (r *freer) close() {
	r.mu.Lock()
	r.closed = true
	r.mu.Unlock()
	close(r.closing)
	r.worker.Wait()
}

// nameless reports whether a file has no hard link left.
func nameless(f *os.File) bool {
	var stat unix.Stat_t
	return unix.Fstat(int(f.Fd()), &stat) == nil && stat.Nlink == 0
}

// onlyUser reports whether f is certainly the only open descriptor for its file, in this process and in any other
// process, such as a backup program. It checks this by taking a write lease, which Linux grants only if the file is not
// open elsewhere.
func onlyUser(f *os.File) bool {
	_, err := unix.FcntlInt(f.Fd(), unix.F_SETLEASE, unix.F_WRLCK)
	if err == nil {
		_, err = unix.FcntlInt(f.Fd(), unix.F_SETLEASE, unix.F_UNLCK)
	}
	return err == nil
}

// logDisk wraps the log's directory so that the space of deleted log files is freed gradually.
type logDisk struct {
	raftlog.Dir
	freer *freer
}

// Remove implements raftlog.Disk.
func (d logDisk) Remove(name string) error {
	if filepath.Ext(name) != raftlog.Ext { // a spare file is only removed after an error, or for its space
		return d.Dir.Remove(name)
	}
	path := filepath.Join(string(d.Dir), name)
	return d.freer.remove(path, path, os.Remove)
}
