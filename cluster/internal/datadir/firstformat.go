package datadir

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/rs/zerolog"

	"github.com/raftproxy/raftproxy/cluster/internal/raft"
	"github.com/raftproxy/raftproxy/cluster/internal/state"
	"github.com/raftproxy/raftproxy/shm"
)

// FirstFormat reads a data directory of format 1 without changing it. In this format a number identifies a member. The
// directory contains
//
//	identity.json                 the member's identity
//	lock, floor                   as in the present format
//	raft/HOST/GROUP/tandb         the Raft log, see raft.ReadTan
//	raft/HOST/GROUP/snapshot-…    the snapshots
type FirstFormat struct {
	dir string
	id  firstIdentity
}

type firstIdentity struct {
	Format  int    `json:"format_version"`
	Number  uint64 `json:"replica_id"`
	Address string `json:"raft_address"`
	Started bool   `json:"started"`
}

// OpenFirstFormat opens a data directory of format 1. It fails with fs.ErrNotExist if dir is not a data directory.
func OpenFirstFormat(dir string) (*FirstFormat, error) {
	name := filepath.Join(dir, IdentityFile)
	raw, err := os.ReadFile(name)
	if err != nil {
		return nil, err
	}

	f := &FirstFormat{dir: dir}
	switch err := json.Unmarshal(raw, &f.id); {
	case err != nil:
		return nil, fmt.Errorf("%s is damaged: %w", name, err)
	case f.id.Format != 1:
		return nil, fmt.Errorf("%s is a data directory of format %d, not a backup: "+
			"start its member, or run raftproxy recover to create a new group from it", dir, f.id.Format)
	case f.id.Number == 0:
		return nil, fmt.Errorf("%s is damaged: it has no member number", name)
	}
	return f, nil
}

// IsFirstFormat reports whether a data directory has format 1. end describes the last position that was recorded for
// its log. The log may be longer. Only a restore can use such a directory.
func IsFirstFormat(dir string) (end string, ok bool) {
	if _, err := OpenFirstFormat(dir); err != nil {
		return "", false
	}
	index, term, _ := raft.ReadFloor(dir)
	return fmt.Sprintf("term %d, index %d", term, index), true
}

// Number returns the number of the member.
func (f *FirstFormat) Number() uint64 { return f.id.Number }

// Read writes the member's table to w, including changes that were not committed. It copies the log to the empty
// directory work.
func (f *FirstFormat) Read(work string, w *shm.Writer, logger zerolog.Logger) error {
	logs, err := filepath.Glob(filepath.Join(f.dir, LogsDir, "*", "*", "tandb"))
	if err != nil {
		return err
	}
	if len(logs) == 0 && !f.id.Started {
		return nil
	}
	if len(logs) != 1 {
		return fmt.Errorf("found %d Raft logs in %s, expected 1", len(logs), filepath.Join(f.dir, LogsDir))
	}

	if err := os.CopyFS(filepath.Join(work, "tandb"), os.DirFS(logs[0])); err != nil {
		return err
	}
	index, term, err := raft.ReadFloor(f.dir)
	if err != nil && (f.id.Started || !errors.Is(err, fs.ErrNotExist)) {
		return err
	}

	err = raft.ReadTan(work, f.id.Number, logger, func(log *raft.TanLog) error {
		if err := log.Reaches(index, term); err != nil {
			return err
		}

		old := state.NewFirstFormat(w)
		if snapshot := log.Snapshot(); snapshot != "" {
			name := filepath.Join(filepath.Dir(logs[0]), snapshot) // the directory may have been moved
			if err := raft.ReadSnapshot(name, old.Restore); err != nil {
				return fmt.Errorf("snapshot %s: %w", name, err)
			}
		}
		return log.Commands(old.Apply)
	})

	if errors.Is(err, raft.ErrNoLog) && !f.id.Started {
		return nil
	}
	return err
}
