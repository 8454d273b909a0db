package raft

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"time"

	"github.com/raftproxy/raftproxy/internal/sys/durable"
)

// This file handles files that are deleted or replaced while the member runs.

// RestoreLog writes the files of the log again if they have been deleted or replaced, and reports whether they had
// been. The log must be open, and the caller must have checked that Config.Dir exists.
func (r *Replica) RestoreLog() (lost bool, _ error) {
	s := r.log.Load()
	if !s.HasLostFiles() {
		return false, nil
	}
	if err := durable.MkdirAll(s.files.root, filepath.Join(s.dir, logDir)); err != nil {
		return true, err
	}
	return true, s.RestoreFiles()
}

// Suspend stops the Raft node, because a restart would not find its log. The member then neither votes nor acknowledges
// entries, and DiskFault returns the reason. A nil reason lets the node continue. The log must be open.
func (r *Replica) Suspend(reason error) {
	if reason == nil {
		r.log.Load().suspended.Store(nil)
		return
	}
	r.log.Load().suspended.Store(&reason)
}

// Suspended reports whether Suspend has stopped the Raft node. Leader is then outdated.
func (r *Replica) Suspended() bool {
	s := r.log.Load()
	return s != nil && s.suspended.Load() != nil
}

// awaitResumption blocks while the Raft node is suspended, or until the node closes.
func (s *logStore) awaitResumption() {
	for s.suspended.Load() != nil {
		select {
		case <-time.After(s.cfg.RTT):
		case <-s.cfg.Closing:
			return
		}
	}
}

// LogIsTruncated reports whether a file of the log has been truncated. The log must be open.
func (r *Replica) LogIsTruncated() bool { return r.log.Load().HasTruncatedFiles() }

// EndTruncatedFile continues the log in a new file if its newest file has been truncated. The log must be open.
func (r *Replica) EndTruncatedFile() error { return r.log.Load().EndTruncatedFile() }

// SnapshotIsLost reports whether the file of the newest snapshot has been deleted, or has the wrong size. The log must
// be open.
func (r *Replica) SnapshotIsLost() bool {
	path, size := r.SnapshotFile()
	if path == "" || !isLost(path, size) {
		return false
	}
	newest, _ := r.SnapshotFile() // the library removes a snapshot when it has a newer one
	return newest == path
}

// checkSendable returns an error if a snapshot file has been deleted, or has the wrong size. The library opens the file
// for each chunk that it sends, and stops permanently if it cannot read the chunk.
func checkSendable(path string, size uint64) error {
	if isLost(path, size) {
		return fmt.Errorf("the snapshot %s was deleted or replaced", path)
	}
	return nil
}

func isLost(path string, size uint64) bool {
	info, err := os.Stat(path)
	if err != nil {
		return errors.Is(err, fs.ErrNotExist)
	}
	return uint64(info.Size()) != size
}
