package locks

import (
	"cmp"
	"fmt"
	"os"
	"os/exec"
	"os/user"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/raftproxy/raftproxy/internal/cli/runlock"
	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/sys/child"
	"github.com/raftproxy/raftproxy/internal/testing/e2e"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/poll"
)

// TestKilledWithLock kills a node through which a client has sent a whole transaction, which takes a lock, as one query
// string. PostgreSQL must roll the transaction back before another client gets the lock.
func TestKilledWithLock(t *testing.T) {
	need.CI(t)
	t.Parallel()
	g := e2e.NewGroup(t, group.Options{Nodes: 3})
	at, other := g.Nodes()[0], g.Nodes()[1]
	server := pgtest.URL(at.Postgres.Addr(), at.Postgres.Password())
	e2e.MustPsql(t, server, "CREATE TABLE turns (n int)")

	go func() {
		_, _ = e2e.Psql(t.Context(), at.URL(),
			"BEGIN; SELECT raftable_lock('turn'); SELECT pg_sleep(600); INSERT INTO turns VALUES (1); COMMIT")
	}()
	// The NOT LIKE condition excludes an earlier run of this query, whose server process may not have ended yet.
	const running = "SELECT count(*) FROM pg_stat_activity WHERE query LIKE '%pg_sleep(600)%' " +
		"AND query NOT LIKE '%pg_stat_activity%'"
	e2e.WaitForOutput(t, server, running, "1")

	_, err := e2e.Psql(t.Context(), other.URL(), "BEGIN; SELECT raftable_lock('turn', 0)")
	if err == nil || !strings.Contains(err.Error(), "It is held by a client at 127.0.0.1") {
		t.Fatalf("the lock is not held: %v", err)
	}

	if err := at.Kill(); err != nil {
		t.Fatal(err)
	}
	if out := e2e.MustPsql(t, other.URL(), "BEGIN; SELECT raftable_lock('turn', 90000); COMMIT"); out == "" {
		t.Error("the next client gets no token")
	}
	if got := e2e.MustPsql(t, server, running) + e2e.MustPsql(t, server, "SELECT count(*) FROM turns"); got != "00" {
		t.Errorf("while the next client holds the lock, there are %s running transactions and rows of the previous one", got)
	}
}

// lockTTL is the --ttl of "raftproxy lock" in these tests. It is long enough not to expire by accident on a busy
// machine.
const lockTTL = 12 * time.Second

// daemon is a shell fragment that starts a daemon in its own session. The daemon ignores SIGTERM and keeps appending
// "first" to the file $0.
const daemon = `setsid -f sh -c 'trap "" TERM; while echo first >>"$0"; do sleep 0.01; done' "$0"; `

// turns is a pair of "raftproxy lock" commands that compete for one lock and append to the same file.
type turns struct {
	file          string
	first, second *lockRun
	supervisor    int // process ID of the first command's supervisor
}

// startTurns starts two commands under the same lock, and returns once the first has written to the file. The second is
// then waiting for the lock, or about to wait.
func startTurns(t *testing.T, name string, at, other *group.Node, script string) *turns {
	t.Helper()
	tu := &turns{file: filepath.Join(t.TempDir(), "turns")}
	tu.first = startLocked(t, name, "--admin", at.Admin, "--ttl", lockTTL.String(), "--", "sh", "-c", script, tu.file)
	waitForFile(t, tu.file)
	tu.supervisor = supervisorOf(t, tu.first.Process.Pid)
	tu.second = startLocked(t, name, "--admin", other.Admin, "--", "sh", "-c", `echo second >>"$0"; sleep 1`, tu.file)
	return tu
}

// check waits for the second command to exit, and fails if any process of the first command wrote to the file after the
// second command had started.
func (tu *turns) check(t *testing.T) {
	t.Helper()
	tu.second.wantExit(t, 0, "")
	b, err := os.ReadFile(tu.file)
	if err != nil || !regexp.MustCompile(`^(first\n)+second\n$`).Match(b) {
		t.Errorf("the file ends with %q (%v), want the commands one after the other", b[max(0, len(b)-50):], err)
	}
}

// supervisorOf returns the process ID of the supervisor that belongs to a 'raftproxy lock' process. The locked command
// must already be running.
func supervisorOf(t *testing.T, pid int) int {
	t.Helper()
	supervisor, found := findSupervisor(pid)
	if !found {
		t.Fatalf("process %d has no supervisor", pid)
	}
	return supervisor
}

func findSupervisor(pid int) (supervisor int, found bool) {
	for _, child := range child.Tree(pid) {
		if name, _ := os.ReadFile(fmt.Sprintf("/proc/%d/comm", child)); string(name) == runlock.SupervisorName+"\n" {
			return child, true
		}
	}
	return 0, false
}

// readPid waits until a file contains a process ID.
func readPid(t *testing.T, file string) (pid int) {
	t.Helper()
	poll.For(t, file, func() error {
		b, _ := os.ReadFile(file)
		_, err := fmt.Sscanln(string(b), &pid)
		return err
	})
	return pid
}

func send(t *testing.T, pid int, sig syscall.Signal) {
	t.Helper()
	if err := unix.Kill(pid, sig); err != nil {
		t.Fatal(err)
	}
}

// killMatching acts like "pkill -9 -f text", but only on the processes of the first command.
func killMatching(text string) func(*testing.T, *turns) {
	return func(_ *testing.T, tu *turns) {
		lock := tu.first.Process.Pid
		for _, pid := range append([]int{lock}, child.Tree(lock)...) {
			if strings.Contains(strings.ReplaceAll(child.Command(pid), tu.file, ""), text) {
				_ = unix.Kill(pid, unix.SIGKILL) // the supervisor may already have ended it
			}
		}
	}
}

// TestLockCommandEnds ends the command that holds a lock in several ways. Each time, all of that command's processes,
// including a daemon, must end before the next holder's command starts.
func TestLockCommandEnds(t *testing.T) {
	need.CI(t)
	t.Parallel()
	g := e2e.NewGroup(t, group.Options{Nodes: 3})
	one, two := g.Nodes()[0], g.Nodes()[1]
	t.Run("commands", func(t *testing.T) {
		for _, test := range []struct {
			name      string
			end       func(t *testing.T, tu *turns)
			code      int
			complaint string
		}{
			{"raftproxy lock is killed", func(t *testing.T, tu *turns) {
				send(t, tu.first.Process.Pid, unix.SIGKILL)
			}, -1, "killed"},
			{"the supervisor is killed", func(t *testing.T, tu *turns) { send(t, tu.supervisor, unix.SIGKILL) },
				128 + int(unix.SIGKILL), "killed"},
			{"the supervisor crashes", func(t *testing.T, tu *turns) { send(t, tu.supervisor, unix.SIGABRT) },
				128 + int(unix.SIGKILL), "killed"},
			{"raftproxy lock gets SIGTERM", func(t *testing.T, tu *turns) { send(t, tu.first.Process.Pid, unix.SIGTERM) },
				128 + int(unix.SIGTERM), ""},
			{"the job is killed by name", killMatching("sleep 1000"), -1, ""},
			{"raftproxy lock is killed by name", killMatching("raftproxy"), -1, "killed"},
			{"the command is killed", func(t *testing.T, tu *turns) {
				for _, pid := range child.Tree(tu.supervisor) {
					if strings.HasPrefix(child.Command(pid), "sh -c setsid") {
						send(t, pid, unix.SIGKILL)
					}
				}
			}, 128 + int(unix.SIGKILL), ""},
		} {
			t.Run(test.name, func(t *testing.T) {
				t.Parallel()
				tu := startTurns(t, test.name, one, two, daemon+"sleep 1000")
				test.end(t, tu)
				tu.check(t)
				tu.first.wantExit(t, test.code, test.complaint)
			})
		}
	})

	// Like runuser and timeout, the wrapper reports the signal as an exit code.
	for _, code := range []int{128 + int(unix.SIGKILL), 124} {
		wrapped := startTurns(t, "a wrapped command is killed", one, two,
			`sh -c 'echo $$ >"$0.pid"; (while echo first >>"$0"; do sleep 0.01; done) & wait' "$0"; exit `+strconv.Itoa(code))
		send(t, readPid(t, wrapped.file+".pid"), unix.SIGKILL)
		wrapped.check(t)
		wrapped.first.wantExit(t, code, "")
	}

	tu := startTurns(t, "the node is killed", one, two, daemon+"sleep 1000")
	if err := one.Kill(); err != nil {
		t.Fatal(err)
	}
	tu.check(t)
	tu.first.wantExit(t, runlock.ExitLost, "was lost")
}

// TestLockStopped checks that the lock stays held while either 'raftproxy lock' or its supervisor is suspended with
// SIGSTOP for longer than the lock's TTL.
func TestLockStopped(t *testing.T) {
	need.CI(t)
	t.Parallel()
	g := e2e.NewGroup(t, group.Options{Nodes: 1})
	node := g.Nodes()[0]
	t.Run("processes", func(t *testing.T) {
		for _, supervisor := range []bool{false, true} {
			t.Run(fmt.Sprint("supervisor ", supervisor), func(t *testing.T) {
				t.Parallel()
				tu := startTurns(t, t.Name(), node, node,
					`echo first >>"$0"; while [ ! -e "$0.end" ]; do sleep 0.1; done; echo first >>"$0"; exit 7`)

				pid := tu.first.Process.Pid
				if supervisor {
					pid = tu.supervisor
				}
				send(t, pid, unix.SIGSTOP)
				staysLocked(t, t.Name(), node)
				send(t, pid, unix.SIGCONT)

				if err := os.WriteFile(tu.file+".end", nil, 0o600); err != nil {
					t.Fatal(err)
				}
				tu.first.wantExit(t, 7, "")
				tu.check(t)
			})
		}
	})
}

// staysLocked checks that a lock stays held for longer than lockTTL, which shows that it is being renewed.
func staysLocked(t *testing.T, name string, at *group.Node) {
	t.Helper()
	for began := time.Now(); time.Since(began) < lockTTL+lockTTL/4; {
		e2e.Run(t, nil, "lock", name, "--admin", at.Admin, "--timeout=1s", "--", "true").
			Check(t, runlock.ExitLocked, "", "It is held by")
	}
}

// TestLockLeavesDaemon checks that a command that ends by itself releases the lock, and that its daemon continues.
// The command's exit code 2 must not be mistaken for a crash of the supervisor.
func TestLockLeavesDaemon(t *testing.T) {
	need.CI(t)
	t.Parallel()
	g := e2e.NewGroup(t, group.Options{Nodes: 1})
	file := filepath.Join(t.TempDir(), "pid")
	script := `setsid -f sh -c 'echo $$ >"$0.new"; mv "$0.new" "$0"; exec sleep 1000' "$0"; while [ ! -e "$0" ]; ` +
		`do sleep 0.01; done; exit 2`
	startLocked(t, "a", "--admin", g.Nodes()[0].Admin, "--", "sh", "-c", script, file).wantExit(t, 2, "")
	e2e.Run(t, nil, "lock", "a", "--admin", g.Nodes()[0].Admin, "--timeout=0", "--", "true").Check(t, 0, "", "")

	pid := readPid(t, file)
	poll.For(t, "the daemon runs its command", func() error {
		if got := child.Command(pid); got != "sleep 1000" {
			return fmt.Errorf("it runs %q", got)
		}
		return nil
	})
	send(t, pid, unix.SIGKILL)
}

// TestLockSudo covers an ordinary user who runs a command as root under 'raftproxy lock', and so cannot kill it. The
// lock must be held until the command exits. If the lock is lost anyway, 'raftproxy lock' must warn that the command
// may still be running.
func TestLockSudo(t *testing.T) {
	need.CI(t)
	t.Parallel()
	if os.Getuid() != 0 {
		t.Skip("only root can make a set-user-ID program")
	}

	account, err := user.Lookup("postgres")
	need.Installed(t, err)
	uid, _ := strconv.Atoi(account.Uid)
	gid, _ := strconv.Atoi(account.Gid)

	dir, err := os.MkdirTemp("", "raftproxy-sudo")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = os.RemoveAll(dir) })
	// A copy of setpriv with the set-user-ID bit takes the place of sudo. Like sudo, it sets the real user ID to root,
	// so the caller cannot signal the command. Only the postgres group can run the copy.
	sudo := filepath.Join(dir, "sudo")
	setpriv := need.Program(t, "setpriv")
	// Copy with cp. If this process wrote the copy, the child of a parallel test could still have it open for writing,
	// and exec would fail with ETXTBSY.
	err = cmp.Or(exec.CommandContext(t.Context(), "cp", setpriv, sudo).Run(), os.Chown(dir, uid, gid),
		os.Chown(sudo, 0, gid), os.Chmod(sudo, 0o750|os.ModeSetuid))
	if err != nil {
		t.Fatal(err)
	}

	ordinary := &syscall.Credential{Uid: uint32(uid), Gid: uint32(gid)}
	try := exec.CommandContext(t.Context(), sudo, "--ruid=0", "true")
	try.SysProcAttr = &syscall.SysProcAttr{Credential: ordinary}
	if out, err := try.CombinedOutput(); err != nil {
		t.Skipf("set-user-ID programs have no effect in %s: %v: %s", dir, err, out)
	}

	admitUser := func(*group.Node) []string { return []string{"--local-users", fmt.Sprint(uid)} }
	g := e2e.NewGroup(t, group.Options{Nodes: 3, Args: admitUser})
	one, two := g.Nodes()[0], g.Nodes()[1]
	file := filepath.Join(dir, "turns")
	// start runs a command as root under the lock. It returns the "raftproxy lock" run and the command's process ID.
	start := func() (*lockRun, int) {
		t.Helper()
		_ = os.Remove(file)
		l := startLockedBy(t, ordinary, "a", "--admin", one.Admin, "--ttl", lockTTL.String(), "--",
			sudo, "--ruid=0", "sh", "-c", `while echo first >>"$0"; do sleep 0.01; done`, file)
		waitForFile(t, file)
		for _, pid := range child.Tree(supervisorOf(t, l.Process.Pid)) {
			if strings.HasPrefix(child.Command(pid), "sh -c while") {
				t.Cleanup(func() { _ = unix.Kill(pid, unix.SIGKILL) })
				return l, pid
			}
		}
		t.Fatal("the command does not run")
		return nil, 0
	}

	l, pid := start()
	second := startLocked(t, "a", "--admin", two.Admin, "--", "sh", "-c", `echo second >>"$0"; sleep 1`, file)
	send(t, l.Process.Pid, unix.SIGKILL)
	l.wantOutput(t, fmt.Sprintf("process %d (sh -c while", pid))
	staysLocked(t, "a", two)
	send(t, pid, unix.SIGKILL)
	(&turns{file: file, second: second}).check(t)
	l.wantExit(t, -1, `Lock "a" is kept until it exits`)

	l, pid = start()
	if err := one.Kill(); err != nil {
		t.Fatal(err)
	}
	l.wantExit(t, runlock.ExitLost, `may keep running while another client holds lock "a"`)
	send(t, pid, 0)
}
