package runlock

import (
	"os"
	"runtime/debug"

	"golang.org/x/sys/unix"
)

// crashLog is the descriptor of an in-memory file that the supervisor inherits. If the supervisor crashes, the Go
// runtime writes to this file, and exits with 2. The exit code alone is not enough, because the command may return 2.
type crashLog int

// newCrashLog creates an empty log. If that fails, the descriptor is -1, and crashes go unnoticed.
func newCrashLog() crashLog {
	fd, _ := unix.MemfdCreate("crash", 0)
	return crashLog(fd)
}

// attach sends the crash output of this process to the log, and keeps the command from inheriting the descriptor.
func (c crashLog) attach() {
	if c > 0 {
		file := os.NewFile(uintptr(c), "crash")
		_ = debug.SetCrashOutput(file, debug.CrashOptions{})
		_ = file.Close()
	}
}

// hasCrash reports whether the supervisor has crashed.
func (c crashLog) hasCrash() bool {
	var stat unix.Stat_t
	return unix.Fstat(int(c), &stat) == nil && stat.Size > 0
}
