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

// SnapshotIsLost reports whether the file of the newest snapshot has been deleted. The log must be open.
func (r *Replica) SnapshotIsLost() bool {
	path, _ := r.SnapshotFile()
	if path == "" || !isMissing(path) {
		return false
	}
	newest, _ := r.SnapshotFile() // the library removes a snapshot when it has a newer one
	return newest == path
}

// checkSendable returns an error if a snapshot file has been deleted. The library opens the file for each chunk that it
// sends, and stops permanently if that fails.
func checkSendable(path string) error {
	if isMissing(path) {
		return fmt.Errorf("the snapshot %s was deleted", path)
	}
	return nil
}

func isMissing(path string) bool {
	_, err := os.Stat(path)
	return errors.Is(err, fs.ErrNotExist)
}
