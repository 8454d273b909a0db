package runlock

import (
	"fmt"
	"os"
	"os/exec"
	"runtime"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"
)

// witness is the ID of an idle process in the process group that 'raftproxy lock' shares with the command. It blocks
// all signals, so its pending signals are those that were sent to the whole group, as by Ctrl-C or "kill %1". The
// command has received these signals, too. Only a signal to 'raftproxy lock' alone must be forwarded, and the kernel
// does not tell a receiver which kind it has got.
type witness int

// startWitness starts a witness if the command is to share the process group. The witness exits when stop is called, or
// when this process ends. Without cat, there is no witness, and the command gets its own group.
func startWitness() (w witness, stop func()) {
	if !sharesTerminal() {
		return 0, func() {}
	}
	cmd := exec.Command("/bin/cat")
	if _, err := cmd.StdinPipe(); err != nil {
		return 0, func() {}
	}

	runtime.LockOSThread() // the child inherits the signal mask of this thread
	defer runtime.UnlockOSThread()
	var all, previous unix.Sigset_t
	all.Val[0] = ^all.Val[0]
	_ = unix.PthreadSigmask(unix.SIG_BLOCK, &all, &previous)
	err := cmd.Start()
	_ = unix.PthreadSigmask(unix.SIG_SETMASK, &previous, nil)
	if err != nil {
		return 0, func() {}
	}

	return witness(cmd.Process.Pid), func() {
		_ = cmd.Process.Kill()
		_ = cmd.Wait()
	}
}

// signalSet has a bit for each signal, as in proc(5).
type signalSet uint64

func setOf(sig syscall.Signal) signalSet { return 1 << (sig - 1) }

// seen returns the signals that the group has received. Without a witness, the set is empty.
func (w witness) seen() (signals signalSet) {
	status, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", w))
	_, pending, _ := strings.Cut(string(status), "\nShdPnd:")
	_, _ = fmt.Sscanf(pending, "%x", &signals)
	return signals
}
