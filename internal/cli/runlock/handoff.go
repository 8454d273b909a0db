package runlock

import (
	"encoding/json"
	"os"

	"golang.org/x/sys/unix"
)

// handoff is passed to the supervisor through a pipe. If it were on the supervisor's command line,
// "pkill -9 -f report" would kill the supervisor together with 'raftproxy lock', and leave the job's children running.
type handoff struct {
	Lock    *heldLock
	Command []string // valid UTF-8, so JSON does not change it
}

// write returns the end of a pipe from which the handoff can be read. Child processes inherit its descriptor. An
// in-memory file would be simpler, but "ulimit -f" limits its size.
func (h handoff) write() (*os.File, error) {
	text, err := json.Marshal(h)
	if err != nil {
		return nil, err
	}
	var ends [2]int
	if err := unix.Pipe(ends[:]); err != nil {
		return nil, os.NewSyscallError("pipe", err)
	}
	unix.CloseOnExec(ends[1])

	go func() { // the command can be longer than the pipe's buffer
		w := os.NewFile(uintptr(ends[1]), "handoff")
		defer w.Close()
		_, _ = w.Write(text) // the supervisor reports an incomplete handoff
	}()
	return os.NewFile(uintptr(ends[0]), "handoff"), nil
}

// readHandoff reads an inherited handoff, and keeps the command from inheriting the descriptor.
func readHandoff(fd int) (h handoff, err error) {
	file := os.NewFile(uintptr(fd), "handoff")
	defer file.Close()
	err = json.NewDecoder(file).Decode(&h)
	return h, err
}
