package raft

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"

	"github.com/lni/dragonboat/v4/config"
	"github.com/lni/dragonboat/v4/plugin/tan"
	"github.com/lni/dragonboat/v4/raftio"
	pb "github.com/lni/dragonboat/v4/raftpb"
	"github.com/rs/zerolog"
	"golang.org/x/sys/unix"

	"github.com/raftproxy/raftproxy/cluster/internal/raftlog"
	"github.com/raftproxy/raftproxy/internal/sys/durable"
)

// In data directory formats 1 and 2, the Raft log is stored in the library's own format, which is called Tan. This is
// the only file that uses Tan. A format 2 log is converted when the node first starts with it. A format 1 log is read
// by the command raftproxy restore.

// tanDir is the name of the directory that holds a Tan log. It is a sibling of logDir.
const tanDir = "tandb"

// convertTan converts a Tan log that an earlier version of raftproxy has left, if there is one. The conversion can
// safely be interrupted at any point, because the converted log becomes valid only when it is renamed to its final
// name. Before the rename, convertTan calls UseFormat to prevent earlier versions from using the data directory.
func (s *logStore) convertTan(host config.NodeHostConfig) error {
	old := filepath.Join(s.dir, tanDir)
	own := filepath.Join(s.dir, logDir)
	if _, err := os.Stat(own); err == nil {
		return os.RemoveAll(old)
	}
	if _, err := os.Stat(old); errors.Is(err, fs.ErrNotExist) {
		return nil
	}

	part := own + ".part"
	if err := errors.Join(os.RemoveAll(part), os.Mkdir(part, 0o700)); err != nil {
		return err
	}

	if err := trimTan(old); err != nil {
		return err
	}
	if err := s.copyTan(host, part); err != nil {
		return errors.Join(err, os.RemoveAll(part), trimTan(old)) // each attempt enlarges a file
	}

	if err := errors.Join(s.cfg.Directory.UseFormat(), durable.SyncDir(part)); err != nil {
		return err
	}
	if err := errors.Join(os.Rename(part, own), durable.SyncDir(s.dir)); err != nil {
		return err
	}
	return os.RemoveAll(old)
}

// copyTan creates a new log in dir, copies the Tan log into it, and checks the copy. It copies everything that a Raft
// node reads at startup.
func (s *logStore) copyTan(host config.NodeHostConfig, dir string) error {
	var unwritten error // reason why the copy could not be written
	to, err := raftlog.Open(raftlog.Dir(dir), func(err error) bool { unwritten = err; return false }, nil)
	if err != nil {
		return err
	}

	host.Expert.FS = s.files.IFS
	err = openTan(host, s.dir, uint64(s.cfg.ID), func(from *TanLog) error { return from.copyTo(to) })
	switch {
	case err == nil, errors.Is(err, raftio.ErrNoBootstrapInfo), errors.Is(err, ErrNoLog):
		err = (&logStore{Log: to, cfg: s.cfg, dir: s.dir, files: s.files, floor: s.floor}).check()
	case unwritten != nil:
	case slices.ContainsFunc(systemErrors, func(errno error) bool { return errors.Is(err, errno) }):
		err = fmt.Errorf("the Raft log in %s cannot be opened: %w", s.dir, err)
	default:
		err = s.logError("the Raft log in %s is damaged: %v", s.dir, err)
	}
	return errors.Join(err, to.Close())
}

// systemErrors are operating system errors that do not indicate a damaged file.
var systemErrors = []error{
	unix.ENOSPC, unix.EDQUOT, unix.EACCES, unix.EPERM, unix.EROFS, unix.EMFILE, unix.ENFILE, unix.ENOMEM,
}

// trimTan frees the 64 MiB that Tan allocates beyond the end of a file at each start.
func trimTan(dir string) error {
	names, err := filepath.Glob(filepath.Join(dir, "*", "*.log"))
	if err != nil {
		return err
	}
	for _, name := range names {
		info, err := os.Stat(name)
		if err != nil {
			return err
		}
		if err := os.Truncate(name, info.Size()); err != nil {
			return err
		}
	}
	return nil
}

// TanLog is a Tan log that is open for reading.
type TanLog struct {
	log     raftio.ILogDB
	replica uint64
	ss      pb.Snapshot
	state   pb.State
	last    uint64
}

// ErrNoLog reports that a log is empty.
var ErrNoLog = raftio.ErrNoSavedLog

// ReadTan calls read with the log of format 1 in dir. dir must be a copy, since Tan changes the files when
// it reads them, and truncates a file where it assumes a torn write.
func ReadTan(dir string, replica uint64, logger zerolog.Logger, read func(*TanLog) error) error {
	useLogger(logger, func(string) {})
	host := config.NodeHostConfig{NodeHostDir: dir, Expert: config.ExpertConfig{LogDB: config.GetTinyMemLogDBConfig()}}
	if err := host.Prepare(); err != nil {
		return err
	}
	return openTan(host, dir, replica, func(l *TanLog) error {
		if err := l.load(); err != nil {
			return err
		}
		return read(l)
	})
}

// openTan calls use with the log in dir.
func openTan(host config.NodeHostConfig, dir string, replica uint64, use func(*TanLog) error) error {
	return NoPanic(func() (err error) { // Tan reports damage by a panic
		log, err := tan.Factory.Create(host, func(config.LogDBInfo) {}, []string{dir}, nil)
		if err != nil {
			return err
		}
		defer func() { err = errors.Join(err, log.Close()) }()
		return use(&TanLog{log: log, replica: replica})
	})
}

// load reads the snapshot metadata, the Raft state and the last index, but not the entries. It returns ErrNoLog if the
// log is empty.
func (l *TanLog) load() (err error) {
	l.ss, err = l.log.GetSnapshot(shardID, l.replica)
	if err != nil {
		return err
	}
	rs, err := l.log.ReadRaftState(shardID, l.replica, l.ss.Index)
	l.state = rs.State
	l.last = l.ss.Index + rs.EntryCount
	return err
}

// copyTo copies the log to another one, which must be empty.
func (l *TanLog) copyTo(to raftio.ILogDB) error {
	bootstrap, err := l.log.GetBootstrapInfo(shardID, l.replica)
	if err != nil {
		return err
	}
	if err := to.SaveBootstrapInfo(shardID, l.replica, bootstrap); err != nil {
		return err
	}

	if err := l.load(); err != nil {
		return err
	}
	u := pb.Update{ShardID: shardID, ReplicaID: l.replica, State: l.state, Snapshot: l.ss}
	if err := to.SaveRaftState([]pb.Update{u}, 1); err != nil {
		return err
	}

	u.Snapshot = pb.Snapshot{}
	return l.entries(func(entries []pb.Entry) error {
		u.EntriesToSave = entries
		return to.SaveRaftState([]pb.Update{u}, 1)
	})
}

// entries passes all entries after the snapshot to use, in batches. This includes entries that are not committed.
func (l *TanLog) entries(use func([]pb.Entry) error) error {
	const portion = 4 << 20
	for next := l.ss.Index + 1; next <= l.last; {
		entries, _, err := l.log.IterateEntries(nil, 0, shardID, l.replica, next, l.last+1, portion)
		if err == nil && (len(entries) == 0 || entries[0].Index != next) {
			err = errors.New("it is missing")
		}
		if err != nil {
			return fmt.Errorf("log entry %d: %w", next, err)
		}

		if next == l.ss.Index+1 && entries[0].Term < l.ss.Term {
			return nil // a snapshot from another member has replaced these entries, but Tan still returns them
		}
		if err := use(entries); err != nil {
			return err
		}
		next += uint64(len(entries))
	}
	return nil
}

// Reaches returns an error if the log does not reach an index and a term that it had reached before.
func (l *TanLog) Reaches(index, term uint64) error {
	if want := max(index, l.state.Commit); l.last < want || l.state.Term < term {
		return fmt.Errorf("the Raft log ends at term %d, index %d, but had reached term %d, index %d",
			l.state.Term, l.last, max(term, l.state.Term), want)
	}
	return nil
}

// Snapshot returns the path of the newest snapshot relative to the directory of the log, or "" if there is
// none.
func (l *TanLog) Snapshot() string {
	if pb.IsEmptySnapshot(l.ss) {
		return ""
	}
	return lastElements(l.ss.Filepath, snapshotDepth)
}

// Commands calls apply with each command after the snapshot, committed or not.
func (l *TanLog) Commands(apply func(Entry) error) error {
	return l.entries(func(entries []pb.Entry) error {
		for i := range entries {
			command, err := commandOf(&entries[i])
			if err == nil && command != nil {
				err = apply(Entry{Index: entries[i].Index, Cmd: command})
			}
			if err != nil {
				return fmt.Errorf("log entry %d: %w", entries[i].Index, err)
			}
		}
		return nil
	})
}

// commandOf returns the command in an entry. It returns nil for a membership change, and for the empty entry that a new
// leader appends.
func commandOf(e *pb.Entry) ([]byte, error) {
	switch {
	case e.Type == pb.EncodedEntry && (len(e.Cmd) == 0 || e.Cmd[0] != 0):
		return nil, errors.New("it is damaged")
	case e.Type == pb.EncodedEntry:
		return e.Cmd[1:], nil
	case e.Type == pb.ApplicationEntry && len(e.Cmd) > 0:
		return e.Cmd, nil
	}
	return nil, nil
}
