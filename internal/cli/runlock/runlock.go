// Package runlock runs a command while it holds a lock of the group, for 'raftproxy lock'. It must not know the command
// line, and reaches the nodes only through their admin endpoints.
package runlock

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"os"
	"syscall"
	"time"
)

// Exit codes that 'raftproxy lock' itself produces. Any other exit code usually comes from the command that it runs.
const (
	ExitLocked = 75 // EX_TEMPFAIL: another client has the lock
	ExitLost   = 76 // the lock was lost, and the command was ended
)

// ExitError ends this program with a specific exit code, such as the exit code of the command.
type ExitError struct {
	Code int
	Why  string // message, may be empty
}

// Error returns the message.
func (e *ExitError) Error() string { return e.Why }

// signalled returns an ExitError with the exit code that shells report for a command that was killed by sig.
func signalled(sig os.Signal) *ExitError {
	return &ExitError{Code: 128 + int(sig.(syscall.Signal))}
}

// Lock describes the lock to acquire.
type Lock struct {
	Name    string
	TTL     time.Duration
	Timeout *time.Duration // maximum time to wait for the lock; nil means no limit
	Nodes   []string       // admin endpoints, in the order in which they are used

	// FindNode, unless it is nil, returns the default endpoint, which changes when a starting node creates its socket.
	FindNode func() string
}

// Console connects the command and this package to the user.
type Console struct {
	In       io.Reader
	Out, Err io.Writer
	Report   func(lines ...string)                 // prints messages; it must not block for long
	Waiting  func(reason string)                   // shows why the lock is not free
	Explain  func(address string, err error) error // adds a remedy to the error of a node
}

// Run waits for the lock, and runs the command while a supervisor holds it. The supervisor is this program, started
// with SupervisorCommand. An ExitError has the exit code for this process.
func Run(lock Lock, command []string, c Console) error {
	signals := commandSignals()

	host, _ := os.Hostname()
	l := &heldLock{
		Name:     lock.Name,
		Holder:   fmt.Sprintf("raftproxy lock on %s, process %d (%s)", host, os.Getpid(), rand.Text()[:8]),
		TTL:      lock.TTL,
		console:  c,
		findNode: lock.FindNode,
	}

	for _, address := range lock.Nodes {
		l.Nodes = append(l.Nodes, newNode(address))
	}

	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	taken := make(chan error, 1)
	go func() { taken <- l.acquire(ctx, lock.Timeout) }()
	var err error
	select {
	case err = <-taken:
	case sig := <-signals:
		cancel()
		err = errors.Join(signalled(sig), <-taken)
	}

	if err != nil {
		l.release() // the place in the queue
		return err
	}
	return l.supervised(command, signals)
}
