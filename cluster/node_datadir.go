package cluster

import (
	"errors"
	"syscall"

	"github.com/raftproxy/raftproxy/cluster/internal/datadir"
	"github.com/raftproxy/raftproxy/cluster/internal/raft"
)

// openDataDir locks the data directory, and reads its identity or creates one.
func openDataDir(cfg *Config) (*datadir.Dir, error) {
	d, err := datadir.Open(cfg.DataDir, cfg.Number)
	var wrong *datadir.PathError
	if errors.As(err, &wrong) {
		return nil, &ConfigError{"DataDir", wrong.Err, wrong.Remedy}
	}
	return d, err
}

// OwnerOf returns the number and the last known address of the member that a data directory belongs to. They are 0 and
// "" if they are not known.
func OwnerOf(path string) (number uint64, address string) { return datadir.OwnerOf(path) }

// FirstFormat reports whether a data directory has format 1. end describes the last position that was recorded for its
// log. The log may be longer. Only RestoreDirectory can use such a directory.
func FirstFormat(dir string) (end string, ok bool) { return datadir.IsFirstFormat(dir) }

// Lasting reports whether an error of Start is permanent: Start fails again until an operator has corrected the cause.
func Lasting(err error) bool {
	var directory datadir.ContentError
	var log *raft.LogError
	return errors.As(err, &directory) || errors.As(err, &log)
}

// plainError returns the syscall.Errno that err wraps, so that the message omits the name of the system call. It
// returns other errors unchanged.
func plainError(err error) error {
	var errno syscall.Errno
	if errors.As(err, &errno) {
		return errno
	}
	return err
}
