// Package terminal detects terminals, escapes text for them, and limits the time for writes to a terminal or pipe that
// is blocked.
package terminal

import (
	"io"
	"os"
	"time"

	"golang.org/x/sys/unix"
)

// Is reports whether w is a terminal.
func Is(w io.Writer) bool {
	f, ok := w.(*os.File)
	if !ok {
		return false
	}
	_, err := unix.IoctlGetTermios(int(f.Fd()), unix.TCGETS)
	return err == nil
}

// Interactive reports whether w is a terminal on which colours are allowed.
func Interactive(w io.Writer) bool { return Is(w) && os.Getenv("NO_COLOR") == "" }

// UnlessBlocked calls write, but waits at most a second for its end.
func UnlessBlocked(write func()) {
	done := make(chan struct{})
	go func() {
		defer close(done)
		write()
	}()
	select {
	case <-done:
	case <-time.After(time.Second):
	}
}
