package runlock

import (
	"encoding/json"
	"io"
	"math"
	"os"

	"golang.org/x/sys/unix"
)

// handoff is passed to the supervisor in an in-memory file. If it were on the supervisor's command line,
// "pkill -9 -f report" would kill the supervisor together with 'raftproxy lock', and leave the job's children running.
type handoff struct {
	Lock    *heldLock
	Command []string // valid UTF-8, so JSON does not change it
}

// write returns a file with the handoff. Child processes inherit its descriptor.
func (h handoff) write() (*os.File, error) {
	fd, err := unix.MemfdCreate("handoff", 0)
	if err != nil {
		return nil, os.NewSyscallError("memfd_create", err)
	}
	file := os.NewFile(uintptr(fd), "handoff")
	if err := json.NewEncoder(file).Encode(h); err != nil {
		_ = file.Close()
		return nil, err
	}
	return file, nil
}

// readHandoff reads an inherited handoff, and keeps the command from inheriting the descriptor.
func readHandoff(fd int) (h handoff, err error) {
	file := os.NewFile(uintptr(fd), "handoff")
	defer file.Close()
	err = json.NewDecoder(io.NewSectionReader(file, 0, math.MaxInt64)).Decode(&h)
	return h, err
}
