package runlock

import (
	"errors"
	"io/fs"
	"os"
	"os/signal"

	"golang.org/x/sys/unix"

	"github.com/raftproxy/raftproxy/internal/sys/child"
)

// openTerminal opens the controlling terminal, or returns nil if there is none.
func openTerminal() *os.File {
	terminal, _ := os.OpenFile("/dev/tty", os.O_RDWR, 0)
	return terminal
}

// sharesTerminal reports whether 'raftproxy lock' is part of a script or a pipeline at a terminal. A shell makes the
// first process of a job the leader of a new process group, so only a pipe reveals the processes that follow it.
func sharesTerminal() bool {
	terminal := openTerminal()
	if terminal == nil {
		return false
	}
	_ = terminal.Close()

	group := unix.Getpgrp()
	if group == 0 { // the group is outside this PID namespace, so the command cannot join it
		return false
	}
	return group != os.Getpid() || isPipe(os.Stdout) || isPipe(os.Stderr)
}

func isPipe(f *os.File) bool {
	info, err := f.Stat()
	return err == nil && info.Mode()&(fs.ModeNamedPipe|fs.ModeSocket) != 0
}

// leaveSession moves the supervisor to a new session. In the old session, the kernel would take it for a shell that can
// resume the group home. So Ctrl-Z would stop a script even without a shell, as under "ssh -t".
func leaveSession(home int) {
	_ = unix.Setpgid(0, home) // the leader of a group cannot call setsid
	_, _ = unix.Setsid()
}

// reclaimTerminal returns the terminal to a script if the foreground process group no longer exists. That happens
// if the command was an interactive shell, and was killed.
func reclaimTerminal() {
	j := &job{terminal: openTerminal()}
	if group := j.foreground(); group > 0 && errors.Is(unix.Kill(-group, 0), unix.ESRCH) {
		signal.Ignore(unix.SIGTTOU)
		j.moveTerminal(group, unix.Getpgrp())
	}
}

// foreground returns the foreground process group of the terminal, or -1 if there is none.
func (j *job) foreground() int {
	if j.terminal == nil {
		return -1
	}
	group, err := unix.IoctlGetUint32(int(j.terminal.Fd()), unix.TIOCGPGRP)
	if err != nil {
		return -1
	}
	return int(group)
}

// moveTerminal hands the terminal from one process group to another. It does nothing unless the first group is
// currently in the foreground.
func (j *job) moveTerminal(from, to int) {
	if j.foreground() == from {
		_ = unix.IoctlSetPointerInt(int(j.terminal.Fd()), unix.TIOCSPGRP, to)
	}
}

// giveTerminal makes the command the foreground job of the terminal.
func (j *job) giveTerminal() {
	j.moveTerminal(j.home, j.pid)
	_ = unix.Kill(-j.pid, unix.SIGCONT) // if the command has already tried to read from the terminal, it was stopped
}

// returnTerminal returns the terminal to 'raftproxy lock'.
func (j *job) returnTerminal() { j.moveTerminal(j.pid, j.home) }

// suspend is called when Ctrl-Z has stopped the command. suspend stops the process group of 'raftproxy lock' as well,
// because that is the only process group that the shell knows about.
func (j *job) suspend() {
	if j.terminal == nil || os.Getppid() != j.parent {
		return
	}

	j.returnTerminal()
	if j.orphaned() {
		j.giveTerminal()
		return
	}
	_ = unix.Kill(-j.home, unix.SIGTSTP)
}

// orphaned reports whether the process group of 'raftproxy lock' is orphaned. SIGTSTP has no effect on an orphaned
// process group, because no shell could resume the group.
func (j *job) orphaned() bool {
	for pid := j.parent; pid > 0; _, pid, _ = child.State(pid) {
		if group, err := unix.Getpgid(pid); err != nil || group != j.home {
			theirs, _ := unix.Getsid(pid)
			ours, _ := unix.Getsid(0)
			return theirs != ours
		}
	}
	return true
}
