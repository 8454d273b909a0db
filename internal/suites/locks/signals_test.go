package locks

import (
	"cmp"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/testing/e2e"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/poll"
)

var signalTurns = flag.Int("signalturns", 0, "how many turns TestRandomSignals takes; 0 for the level's default")

// places lists where "raftproxy lock" can run. They differ in the command's process group.
var places = []string{"service", "terminal", "pipeline"}

// startAlone starts "raftproxy lock" in dir and in its own session.
func startAlone(t *testing.T, dir, place string, args ...string) *exec.Cmd {
	t.Helper()
	args = append([]string{e2e.Program(), "lock"}, args...)
	if place == "pipeline" {
		args = append([]string{"bash", "-c", `mkfifo $$.out; exec "$@" 1<>$$.out`, "bash"}, args...)
	}
	cmd := exec.CommandContext(t.Context(), "env", append([]string{"--default-signal"}, args...)...) // undoes nohup
	cmd.Dir = dir
	if place != "service" {
		e2e.StartAtTerminal(t, cmd)
		return cmd
	}

	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	return cmd
}

func create(t *testing.T, file, text string) {
	t.Helper()
	if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
}

// TestSignalArrivesOnce sends a signal to "raftproxy lock" or to its process group. A daemon behind a shell must
// receive the signal once, and the lock must be held until the daemon has exited.
func TestSignalArrivesOnce(t *testing.T) {
	need.CI(t)
	t.Parallel()
	node := e2e.NewGroup(t, group.Options{Nodes: 1}).Nodes()[0]
	// After its first signal, the daemon waits a second for more. The shell around it exits in the meantime.
	const daemon = `import signal
watched = {signal.SIGINT, signal.SIGTERM, signal.SIGHUP}
signal.pthread_sigmask(signal.SIG_BLOCK, watched)
signal.signal(signal.SIGINT, signal.SIG_DFL)
open("begun", "w")
received = [signal.sigwaitinfo(watched)]
while again := signal.sigtimedwait(watched, 1):
    received.append(again)
open("received", "w").write(" ".join(signal.Signals(info.si_signo).name for info in received))`

	for _, place := range places {
		for _, whole := range []bool{false, true} {
			for _, sig := range []syscall.Signal{unix.SIGTERM, unix.SIGINT} {
				t.Run(fmt.Sprintf("%s,group=%v,%s", place, whole, unix.SignalName(sig)), func(t *testing.T) {
					dir := t.TempDir()
					lock := startAlone(t, dir, place, "a", "--admin", node.Admin, "--", "sh", "-c",
						`trap "sleep 0.2; exit 0" TERM; trap "wait; exit 0" INT; "$0" -c "$1" & wait`,
						need.Program(t, "python3"), daemon)
					waitForFile(t, filepath.Join(dir, "begun"))
					if place == "pipeline" {
						awaitOwnSession(t, supervisorOf(t, lock.Process.Pid))
					}

					target := lock.Process.Pid
					if whole {
						target = -target
					}
					send(t, target, sig)
					if err := lock.Wait(); err != nil {
						t.Error(err)
					}
					if got, err := os.ReadFile(filepath.Join(dir, "received")); string(got) != unix.SignalName(sig) {
						t.Errorf("the daemon has received %q (%v)", got, err)
					}
				})
			}
		}
	}
}

// awaitOwnSession waits until a supervisor has finished starting a command in a shared process group.
func awaitOwnSession(t *testing.T, supervisor int) {
	t.Helper()
	poll.Until(t, "the supervisor has its own session", func() bool {
		session, _ := unix.Getsid(supervisor)
		return session == supervisor
	})
}

// TestRepeatedSignal checks that a signal to the whole group does not hide later signals to "raftproxy lock".
func TestRepeatedSignal(t *testing.T) {
	need.CI(t)
	t.Parallel()
	node := e2e.NewGroup(t, group.Options{Nodes: 1}).Nodes()[0]
	// The signals also kill sleep. Without the exit, the script could end with the status of that sleep.
	const script = `for s in HUP USR2; do trap "n=\$((n+1)); : >$s.\$n" $s; done; : >begun
		until [ -e end ]; do sleep 0.05; done; exit 0`
	for _, place := range places {
		dir := t.TempDir()
		lock := startAlone(t, dir, place, "a", "--admin", node.Admin, "--", "sh", "-c", script)
		pid := lock.Process.Pid
		waitForFile(t, filepath.Join(dir, "begun"))
		if place == "pipeline" {
			awaitOwnSession(t, supervisorOf(t, pid))
		}

		send(t, -pid, unix.SIGHUP)
		waitForFile(t, filepath.Join(dir, "HUP.1"))
		send(t, pid, unix.SIGUSR2) // when it arrives, lock has processed the SIGHUP too
		waitForFile(t, filepath.Join(dir, "USR2.2"))
		send(t, pid, unix.SIGHUP)
		waitForFile(t, filepath.Join(dir, "HUP.3"))
		create(t, filepath.Join(dir, "end"), "")
		if err := lock.Wait(); err != nil {
			t.Error(place, err)
		}
	}
}

// rivalJob is the job of the rival $1. It takes a kernel lock, which its worker inherits, so the next job notices if
// either is still alive. The worker runs until the test ends the turn, and needs a moment to shut down.
const rivalJob = `exec 9>kernel-lock
flock --nonblock 9 || echo overlap >>tokens
echo "$RAFTPROXY_LOCK_TOKEN" >>tokens
$2 sh -c 'trap "sleep 0.5 9>&-; exit" TERM; echo $1 >"$0.job"
	until [ -e "$0.end" ]; do sleep 0.05 9>&-; done' "$1" $$ &
wait`

// rival is a "raftproxy lock" that competes for the lock.
type rival struct {
	files     string // prefix of the names of its files
	pid       int
	exited    chan struct{}
	signalled bool // each rival gets one signal at most, because nothing is promised if both of its processes die
}

func (r *rival) hasExited() bool {
	select {
	case <-r.exited:
		return true
	default:
		return false
	}
}

// contest is the state of TestRandomSignals.
type contest struct {
	t         *testing.T
	random    *rand.Rand
	nodes     []*group.Node
	dir       string
	started   int
	waiting   []*rival
	suspended []int // rivals that stay suspended until the next turn has begun
}

func pick[T any](random *rand.Rand, choices ...T) T { return choices[random.IntN(len(choices))] }

// join starts another rival.
func (c *contest) join() {
	c.started++
	r := &rival{files: filepath.Join(c.dir, strconv.Itoa(c.started)), exited: make(chan struct{})}

	args := []string{"a", "--ttl", lockTTL.String(), "--timeout", "1h"}
	for _, i := range c.random.Perm(len(c.nodes)) {
		args = append(args, "--admin", c.nodes[i].Admin)
	}
	shell := []string{"sh", "-c", `"$@"; exit $?`, "sh"} // like runuser, it reports a signal as an exit code
	wrapper := pick(c.random, nil, shell, shell, []string{"timeout", "1h"})
	job := []string{"sh", "-c", rivalJob, "sh", r.files, pick(c.random, "", "setsid")}

	cmd := startAlone(c.t, c.dir, pick(c.random, places...), slices.Concat(args, []string{"--"}, wrapper, job)...)
	r.pid = cmd.Process.Pid
	go func() {
		_ = cmd.Wait() // any exit code is possible
		close(r.exited)
	}()
	c.waiting = append(c.waiting, r)
}

// nextHolder waits until the job of a rival has begun.
func (c *contest) nextHolder() (holder *rival) {
	poll.Within(c.t, poll.Limit, "the next turn begins", func() bool {
		c.waiting = slices.DeleteFunc(c.waiting, (*rival).hasExited)
		for len(c.waiting) < 3 {
			c.join()
		}
		i := slices.IndexFunc(c.waiting, func(r *rival) bool {
			_, err := os.Stat(r.files + ".job")
			return err == nil
		})
		if i >= 0 {
			holder = c.waiting[i]
			c.waiting = slices.Delete(c.waiting, i, i+1)
		}
		return i >= 0
	})

	for _, pid := range c.suspended {
		_ = unix.Kill(pid, unix.SIGCONT)
	}
	c.suspended = nil
	return holder
}

func (c *contest) randomSignal() syscall.Signal {
	return pick(c.random, unix.SIGKILL, unix.SIGTERM, unix.SIGINT, unix.SIGHUP, unix.SIGSTOP)
}

// pause waits for up to 300 ms.
func (c *contest) pause() { time.Sleep(time.Duration(c.random.IntN(300)) * time.Millisecond) }

// disturbHolder sends a signal to one of the holder's processes, and then lets its job end.
func (c *contest) disturbHolder(r *rival) {
	targets := map[string]int{"lock": r.pid, "group": -r.pid, "job": readPid(c.t, r.files+".job")}
	target, sig := pick(c.random, "lock", "group", "supervisor", "job", "job"), c.randomSignal()
	if pid, found := findSupervisor(r.pid); found {
		targets["supervisor"] = pid
	}

	if pid := targets[target]; pid != 0 && !r.signalled {
		c.t.Logf("%s to the %s of holder %s", unix.SignalName(sig), target, filepath.Base(r.files))
		_ = unix.Kill(pid, sig) // the holder may have lost the lock already
		c.pause()
		if sig != unix.SIGSTOP {
			time.Sleep(time.Second) // a rival that gets the lock too early needs this time to find the worker
		} else {
			_ = unix.Kill(pid, unix.SIGCONT)
		}
	}
	create(c.t, r.files+".end", "")
}

// disturbWaiter sends a signal to a rival that is waiting for the lock.
func (c *contest) disturbWaiter() {
	r, sig := pick(c.random, c.waiting...), c.randomSignal()
	if r.signalled {
		return
	}
	c.t.Logf("%s to waiter %s", unix.SignalName(sig), filepath.Base(r.files))
	r.signalled = true
	_ = unix.Kill(r.pid, sig)
	if sig == unix.SIGSTOP {
		c.suspended = append(c.suspended, r.pid)
	}
}

// disturbNode sends a signal to a node, and returns a function that brings the node back.
func (c *contest) disturbNode() (repair func()) {
	n, sig := pick(c.random, c.nodes...), pick(c.random, unix.SIGKILL, unix.SIGTERM, unix.SIGSTOP)
	c.t.Logf("%s to node %d", unix.SignalName(sig), n.ID)
	send(c.t, n.Pid(), sig)
	if sig == unix.SIGSTOP {
		return func() { send(c.t, n.Pid(), unix.SIGCONT) }
	}
	return func() {
		<-n.Done()
		if err := errors.Join(n.Start(c.t.Context()), n.WaitReady(c.t.Context())); err != nil {
			c.t.Fatal(err)
		}
	}
}

// TestRandomSignals lets rivals take turns under a lock, while they, their supervisors, their jobs and the nodes
// receive random signals. No two jobs may overlap, and the tokens must rise.
func TestRandomSignals(t *testing.T) {
	need.CI(t)
	t.Parallel()
	turns := 40
	if need.BelowNight() {
		turns = 12
	}
	turns = cmp.Or(*signalTurns, turns)
	c := &contest{t: t, random: rand.New(rand.NewPCG(need.Seed(t), 0)), dir: t.TempDir(),
		nodes: e2e.NewGroup(t, group.Options{Nodes: 3}).Nodes()}

	repair := func() {}
	for range turns {
		holder := c.nextHolder()
		repair()
		repair = func() {}
		switch c.random.IntN(4) {
		case 0:
			c.disturbWaiter()
		case 1:
			repair = c.disturbNode()
		}
		c.disturbHolder(holder)
	}

	last := c.nextHolder()
	repair()
	for _, r := range append(c.waiting, last) {
		create(t, r.files+".end", "")
	}
	for _, r := range append(c.waiting, last) {
		poll.Within(t, poll.Limit, "the rival exits", r.hasExited)
	}

	log, err := os.ReadFile(filepath.Join(c.dir, "tokens"))
	tokens := strings.Fields(string(log))
	if err != nil || len(tokens) <= turns {
		t.Fatalf("%d turns have left the tokens %q (%v)", turns, tokens, err)
	}
	var previous uint64
	for i, text := range tokens {
		token, err := strconv.ParseUint(text, 10, 64)
		if err != nil || token <= previous {
			t.Fatalf("a job has overlapped with the previous job, or its token is not higher: %q", tokens[:i+1])
		}
		previous = token
	}
}
