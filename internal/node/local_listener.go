package node

import (
	"errors"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"sync"
	"time"

	"github.com/rs/zerolog"
	"golang.org/x/sys/unix"
)

const (
	localSocketMode     = 0o660 // only users who may read the table may connect
	socketCheckInterval = time.Second
)

// checkSocketPath returns the error that creating a socket would certainly cause, if any. A start that fails this early
// leaves nothing in shared memory.
func checkSocketPath(path string) error {
	if _, err := os.Lstat(path); err == nil && !abandoned(path) {
		return unix.EADDRINUSE
	}
	return unix.Faccessat(unix.AT_FDCWD, filepath.Dir(path), unix.W_OK|unix.X_OK, unix.AT_EACCESS)
}

// restoringListener listens on the local socket, and creates it again if it is removed. systemd's RemoveIPC removes the
// whole directory, which then returns with the table.
type restoringListener struct {
	path  string
	group int
	log   zerolog.Logger

	mu      sync.Mutex
	current *net.UnixListener
	closed  bool
}

func listenRestoring(path string, group int, log zerolog.Logger) (*restoringListener, error) {
	first, err := listenUnix(path, group, localSocketMode)
	if err != nil {
		return nil, err
	}
	return &restoringListener{path: path, group: group, log: log, current: first.(*net.UnixListener)}, nil
}

// Accept implements net.Listener. Calls must not be concurrent.
func (l *restoringListener) Accept() (net.Conn, error) {
	for {
		_ = l.current.SetDeadline(time.Now().Add(socketCheckInterval)) // after Close, Accept fails too
		c, err := l.current.Accept()
		if !errors.Is(err, os.ErrDeadlineExceeded) {
			return c, err
		}
		if err := l.restore(); err != nil {
			return nil, err
		}
	}
}

// restore replaces the listener if its file is missing.
func (l *restoringListener) restore() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if _, err := os.Lstat(l.path); l.closed || !errors.Is(err, fs.ErrNotExist) || !isTrustedDir(filepath.Dir(l.path)) {
		return nil
	}

	next, err := listenUnix(l.path, l.group, localSocketMode)
	if err != nil {
		return err
	}
	l.log.Warn().Str("path", l.path).Msg("the local socket was removed: created it again")

	old := l.current
	l.current = next.(*net.UnixListener)
	old.SetUnlinkOnClose(false) // the path belongs to next
	return old.Close()
}

// isTrustedDir reports whether a directory exists, and belongs to root or to this user. Any user could take the name of
// a removed directory in /dev/shm, and then replace the socket.
func isTrustedDir(path string) bool {
	var dir unix.Stat_t
	return unix.Lstat(path, &dir) == nil && (dir.Uid == 0 || int(dir.Uid) == os.Geteuid())
}

// Addr implements net.Listener.
func (l *restoringListener) Addr() net.Addr { return &net.UnixAddr{Net: "unix", Name: l.path} }

// Close implements net.Listener.
func (l *restoringListener) Close() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.closed = true
	return l.current.Close()
}
