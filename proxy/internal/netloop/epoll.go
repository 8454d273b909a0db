package netloop

import (
	"os"
	"runtime"
	"strings"
	"syscall"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"
)

// readable has the events that a loop always waits for. It waits for buffer space only when a writer needs some,
// because a unix socket would report it after every read by the peer.
const readable = unix.EPOLLIN | unix.EPOLLPRI | unix.EPOLLRDHUP | unix.EPOLLET

// longWaitMs is longWait in milliseconds, the unit of epoll_wait.
const longWaitMs = int(longWait / time.Millisecond)

// syscallWaitMs is the timeout of waitInSyscall in milliseconds. Usually there is none: any timer costs 0.6 µs per
// wait, and a statement has two waits. A timeout is only needed if GODEBUG keeps the scheduler from sending
// signals, because nothing else would then interrupt the wait.
var syscallWaitMs = func() int {
	if strings.Contains(os.Getenv("GODEBUG"), "asyncpreemptoff=1") {
		return longWaitMs
	}
	return -1
}()

// openEpoll creates the set of sockets and adds the eventfd.
func (l *Loop) openEpoll() (err error) {
	l.epoll, err = unix.EpollCreate1(unix.EPOLL_CLOEXEC)
	if err != nil {
		l.epoll = -1
		return os.NewSyscallError("epoll_create1", err)
	}
	e := unix.EpollEvent{Events: unix.EPOLLIN | unix.EPOLLET, Fd: wakeSlot}
	return epollControl(l.epoll, unix.EPOLL_CTL_ADD, l.wake, &e)
}

// control changes the events for which a socket is watched. Conditions that are already true are reported again.
func (l *Loop) control(op int, k *sock, events uint32) error {
	e := unix.EpollEvent{Events: events, Fd: k.token.slot, Pad: k.token.generation}
	return epollControl(l.epoll, op, k.fd, &e)
}

// waitParked waits in the runtime's network poller.
func (l *Loop) waitParked() {
	if !l.parker.wait(l.epoll, func() bool { return l.poll(0) != 0 }) {
		l.poll(longWaitMs)
	}
}

// leaveParker prepares the runtime for waitInSyscall, after the process may have been idle.
func (l *Loop) leaveParker() {
	l.parker.detach(l.epoll)
	wakeMonitor()
	// This thread may have waited for the network and the timers of all goroutines. The scheduler starts no replacement
	// for a thread that wakes up with only one goroutine to run, but Gosched does. Without it, other goroutines would wait
	// until the monitor polls the network, after 10 ms.
	runtime.Gosched()
}

// wakeMonitor wakes the runtime's monitor thread, which sleeps while the process is idle, with a system call that the
// scheduler knows of. Without the monitor, nothing would preempt waitInSyscall until the next timer expires. A test
// replaces this function.
var wakeMonitor = func() { _, _, _ = syscall.Syscall(unix.SYS_GETPID, 0, 0, 0) }

// waitInSyscall waits in epoll_wait, without telling the scheduler. To the scheduler, the loop is busy and keeps
// its processor. Otherwise the scheduler would reassign the processor after a few µs, and getting another one costs
// more than processing the statement that has arrived. When the scheduler needs the processor, after 10 ms or for a
// garbage collection, it preempts the goroutine with a signal, which also interrupts the system call.
func (l *Loop) waitInSyscall() {
	for l.poll(syscallWaitMs) <= 0 {
		runtime.Gosched()
		if clock()-l.lastClock > longWait {
			l.parks = parksAfter
			return
		}
	}
}

// poll waits up to timeout milliseconds and stores the events that have occurred. It returns their number, or -1 if
// it was interrupted.
func (l *Loop) poll(timeout int) int {
	n, _, errno := syscall.RawSyscall6(unix.SYS_EPOLL_PWAIT, uintptr(l.epoll), uintptr(unsafe.Pointer(&l.polled)),
		loopBatch, uintptr(timeout), 0, 0)
	if errno != 0 {
		return -1 // EINTR is the only possible error
	}

	l.mu.Lock()
	for _, p := range l.polled[:n] {
		if p.Fd == wakeSlot {
			l.stopping = l.stopped
			continue
		}
		if s := l.slots[p.Fd]; s.end != nil && s.generation == p.Pad {
			l.events[l.n] = event{s.end, p.Events}
			l.n++
			_ = s.end.pair.Client.pending.Load() // so the processor fetches the memory of all these pairs at the same time
		}
	}
	l.mu.Unlock()
	return int(n)
}

// epollControl calls epoll_ctl(2) without telling the scheduler, because it does not block.
func epollControl(epoll, op, fd int, event *unix.EpollEvent) error {
	_, _, errno := syscall.RawSyscall6(unix.SYS_EPOLL_CTL, uintptr(epoll), uintptr(op), uintptr(fd),
		uintptr(unsafe.Pointer(event)), 0, 0)
	if errno != 0 {
		return os.NewSyscallError("epoll_ctl", errno)
	}
	return nil
}
