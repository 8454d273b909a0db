package locks

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/raftproxy/raftproxy/internal/cli/runlock"
	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/testing/e2e"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/poll"
)

// lockRun is a running "raftproxy lock".
type lockRun struct {
	*exec.Cmd
	errOut string // path of the file with its standard error
}

func startLocked(t *testing.T, args ...string) *lockRun {
	t.Helper()
	return startLockedBy(t, nil, args...)
}

// startLockedBy starts "raftproxy lock" as another user.
func startLockedBy(t *testing.T, user *syscall.Credential, args ...string) *lockRun {
	t.Helper()
	l := &lockRun{
		Cmd:    exec.CommandContext(t.Context(), e2e.Program(), append([]string{"lock"}, args...)...),
		errOut: filepath.Join(t.TempDir(), "said"),
	}
	said, err := os.Create(l.errOut)
	if err != nil {
		t.Error(err)
	}
	defer func() { _ = said.Close() }()
	l.Stderr = said
	l.SysProcAttr = &syscall.SysProcAttr{Credential: user}
	if err := l.Start(); err != nil {
		t.Error(err)
	}
	return l
}

// wantOutput waits until the command's standard error contains the given text.
func (l *lockRun) wantOutput(t *testing.T, what string) {
	t.Helper()
	poll.For(t, what, func() error {
		b, err := os.ReadFile(l.errOut)
		if err == nil && !strings.Contains(string(b), what) {
			err = fmt.Errorf("it says %q", b)
		}
		return err
	})
}

// wantExit waits until the command has ended, and checks its exit code and its output.
func (l *lockRun) wantExit(t *testing.T, code int, complaint string) {
	t.Helper()
	timer := time.AfterFunc(poll.Limit, func() { _ = l.Process.Kill() })
	defer timer.Stop()
	_ = l.Wait()
	b, err := os.ReadFile(l.errOut)
	if got := l.ProcessState.ExitCode(); got != code || err != nil || !strings.Contains(string(b), complaint) {
		t.Errorf("%q ended with code %d, want %d: %s, %v", l.Args[1:], got, code, b, err)
	}
}

func waitForFile(t *testing.T, path string) {
	t.Helper()
	poll.For(t, path, func() error {
		_, err := os.Stat(path)
		return err
	})
}

// TestLock checks that "raftproxy lock" commands and SQL transactions on all nodes exclude each other: they increment a
// number in a file under one lock, and no increment may be lost. It also checks how holders are listed, and how signals
// and exit codes are passed on.
func TestLock(t *testing.T) {
	need.CI(t)
	t.Parallel()
	g := e2e.NewGroup(t, group.Options{Nodes: 3})
	file := filepath.Join(t.TempDir(), "count")
	if err := os.WriteFile(file, []byte("0"), 0o600); err != nil {
		t.Fatal(err)
	}

	const turns = 3
	var wg sync.WaitGroup
	for _, n := range g.Nodes() {
		wg.Go(func() {
			for range turns {
				startLocked(t, "count", "--admin", n.Admin, "--", "sh", "-c", `n=$(cat "$0"); sleep 0.1; echo -n $((n+1)) >"$0"`,
					file).wantExit(t, 0, "")
			}
		})
		wg.Go(func() {
			c, err := pgx.Connect(t.Context(), n.URL())
			if err != nil {
				t.Error(err)
				return
			}
			defer func() { _ = c.Close(context.Background()) }()
			for range turns {
				if err := pgx.BeginFunc(t.Context(), c, func(tx pgx.Tx) error {
					if _, err := tx.Exec(t.Context(), "SELECT raftable_lock('count', 90000)"); err != nil {
						return err
					}
					b, err := os.ReadFile(file)
					if err != nil {
						return err
					}
					count, _ := strconv.Atoi(string(b))
					return os.WriteFile(file, strconv.AppendInt(nil, int64(count+1), 10), 0o600)
				}); err != nil {
					t.Error(err)
				}
			}
		})
	}

	wg.Wait()
	if b, err := os.ReadFile(file); err != nil || string(b) != strconv.Itoa(2*3*turns) {
		t.Errorf("counted %s turns, want %d (%v)", b, 2*3*turns, err)
	}

	// The command may be longer than the file size limit, and than the buffer of a pipe.
	limited := exec.Command("sh", "-c", `ulimit -f 0; exec "$0" lock long --admin "$1" -- sh -c 'echo ${#0}' "$2"`,
		e2e.Program(), g.Nodes()[0].Admin, strings.Repeat("x", 100_000))
	if out, err := limited.Output(); err != nil || string(out) != "100000\n" {
		t.Errorf("with ulimit -f 0, a long command prints %q (%v), want the length of its argument", out, err)
	}

	// While a command holds the lock, others are told who holds it, and commands that wait can be stopped.
	one, two := g.Nodes()[0], g.Nodes()[1]
	begun := filepath.Join(t.TempDir(), "begun")
	holder := startLocked(t, "busy", "--admin", one.Admin, "--", "sh",
		"-c", `trap 'exit 3' USR1; echo $RAFTPROXY_LOCK_TOKEN >"$0"; while :; do sleep 0.1; done`, begun)
	waitForFile(t, begun)

	e2e.Run(t, nil, "lock", "busy", "--admin", two.Admin, "--timeout=0", "--", "true").
		Check(t, runlock.ExitLocked, "", fmt.Sprintf("process %d", holder.Process.Pid))
	e2e.Run(t, nil, "lock", "busy", "--admin", two.Admin, "--timeout=300ms", "--", "true").
		Check(t, runlock.ExitLocked, "", "SQLSTATE 55P03")
	_, err := e2e.Psql(t.Context(), two.URL(), "BEGIN; SELECT raftable_lock('busy', 0); COMMIT")
	if err == nil || !strings.Contains(err.Error(), "could not obtain") {
		t.Errorf("a transaction has the lock, too: %v", err)
	}

	c, err := pgx.Connect(t.Context(), two.URL())
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = c.Close(context.Background()) }()
	if _, err := c.Exec(t.Context(), "BEGIN; SELECT raftable_lock('listed', 90000)"); err != nil {
		t.Fatal(err)
	}
	address := regexp.QuoteMeta(c.PgConn().Conn().LocalAddr().String())
	pid := c.PgConn().PID()
	for command, want := range map[string]string{
		"locks": `busy +holds +raftproxy lock on .*\n(.*\n)*listed +holds +a client at ` +
			address + fmt.Sprintf(` +2 +%d `, pid),
		"locks --json":                `"holder": "a client at ` + address + `",\s+"node": 2,`,
		"locks --json --linearizable": fmt.Sprintf(`"backend_pid": %d,`, pid),
		"sessions":                    fmt.Sprintf(`%s +postgres +postgres .* %d `, address, pid),
		"sessions --json":             fmt.Sprintf(`"backend_pid": %d,`, pid),
	} {
		r := e2e.Run(t, nil, append(strings.Fields(command), "--admin", two.Admin)...)
		if !regexp.MustCompile(want).MatchString(r.Out) {
			t.Errorf("%s: %+v, want %s", command, r, want)
		}
	}

	if err := c.Close(t.Context()); err != nil {
		t.Error(err)
	}
	waiter := startLocked(t, "busy", "--admin", "127.0.0.1:1", "--admin", two.Admin, "--", "true")
	waiter.wantOutput(t, "cannot connect to raftproxy at 127.0.0.1:1")
	if err := waiter.Process.Signal(syscall.SIGTERM); err != nil {
		t.Fatal(err)
	}
	waiter.wantExit(t, 128+int(syscall.SIGTERM), "")

	if err := holder.Process.Signal(syscall.SIGUSR1); err != nil {
		t.Fatal(err)
	}
	holder.wantExit(t, 3, "")
	e2e.Run(t, nil, "lock", "busy", "--admin", two.Admin, "--timeout=0", "--", "sh",
		"-c", `[ $RAFTPROXY_LOCK_TOKEN -gt $(cat "$0") ] && "$1" completion bash >/dev/null && kill -TERM $$`,
		begun, e2e.Program()).
		Check(t, 128+int(syscall.SIGTERM), "", "")
}

// TestLockSurvivesRestarts checks that a command keeps its lock while the two nodes that it uses are killed and
// restarted, one after the other.
func TestLockSurvivesRestarts(t *testing.T) {
	need.CI(t)
	t.Parallel()
	g := e2e.NewGroup(t, group.Options{Nodes: 3})
	one, two, three := g.Nodes()[0], g.Nodes()[1], g.Nodes()[2]

	begun := filepath.Join(t.TempDir(), "begun")
	const ttl = 20 * time.Second
	holder := startLocked(t, "a", "--admin", one.Admin, "--admin", two.Admin, "--ttl", ttl.String(), "--", "sh",
		"-c", `echo >"$0"; while [ -e "$0" ]; do sleep 0.1; done; exit 7`, begun)
	waitForFile(t, begun)

	began := time.Now()
	for _, n := range []*group.Node{one, two} {
		if err := n.Kill(); err != nil {
			t.Fatal(err)
		}
		if err := n.Start(t.Context()); err != nil {
			t.Fatal(err)
		}
		if err := n.WaitReady(t.Context()); err != nil {
			t.Fatal(err)
		}
	}

	for time.Since(began) < ttl+ttl/4 { // the lock must stay held beyond its TTL, which shows that it is renewed
		e2e.Run(t, nil, "lock", "a", "--admin", three.Admin, "--timeout=1s", "--", "true").
			Check(t, runlock.ExitLocked, "", "It is held by")
	}
	if err := os.Remove(begun); err != nil {
		t.Fatal(err)
	}
	holder.wantExit(t, 7, "")
}

// TestLockLost suspends all nodes for longer than the lock's TTL. The holder's command, which ignores SIGTERM, and its
// background process must both end before another client gets the lock.
func TestLockLost(t *testing.T) {
	need.CI(t)
	t.Parallel()
	g := e2e.NewGroup(t, group.Options{Nodes: 3})
	file := filepath.Join(t.TempDir(), "turns")
	const ttl = 12 * time.Second

	write := func(n *group.Node, who, script string) *lockRun {
		return startLocked(t, "a", "--admin", n.Admin, "--ttl", ttl.String(), "--", "sh", "-c", script, file, who)
	}
	first := write(g.Nodes()[0], "first", `trap '' TERM; (while :; do echo $1 >>"$0"; sleep 0.01; done) & wait`)
	waitForFile(t, file)
	second := write(g.Nodes()[1], "second", `echo $1 >>"$0"; sleep 1`)

	for _, sig := range []syscall.Signal{syscall.SIGSTOP, syscall.SIGCONT} {
		for _, n := range g.Nodes() {
			if err := n.Signal(sig); err != nil {
				t.Fatal(err)
			}
		}
		if sig == syscall.SIGSTOP {
			time.Sleep(ttl + time.Second)
		}
	}

	second.wantExit(t, 0, "")
	first.wantExit(t, runlock.ExitLost, `lock "a" was lost`)
	b, err := os.ReadFile(file)
	if err != nil || !regexp.MustCompile(`^(first\n)+second\n$`).Match(b) {
		t.Errorf("the file ends with %q (%v), want the commands one after the other", b[max(0, len(b)-50):], err)
	}
}

// TestLockWaitsForNode checks that "raftproxy lock" waits for a node that is not running yet, or has no leader.
func TestLockWaitsForNode(t *testing.T) {
	need.CI(t)
	t.Parallel()
	g := e2e.NewGroup(t, group.Options{Nodes: 3})
	one, two := g.Nodes()[0], g.Nodes()[1]
	for _, n := range g.Nodes() {
		if err := n.Kill(); err != nil {
			t.Fatal(err)
		}
	}
	lock := func(flags ...string) *lockRun {
		return startLocked(t, append(flags, "a", "--admin", one.Admin, "--", "sh", "-c", "exit 7")...)
	}

	const down = "cannot connect to raftproxy"
	early := lock("--timeout=10m")
	early.wantOutput(t, "trying again")
	lock("--timeout=0").wantExit(t, 1, down)
	lock("--timeout=1s").wantExit(t, 1, down)
	lock().wantExit(t, 1, down) // the address may be mistyped

	if err := one.Start(t.Context()); err != nil {
		t.Fatal(err)
	}
	late := lock("--timeout=10m")
	late.wantOutput(t, "trying again")
	lock("--timeout=0").wantExit(t, 1, one.Admin)

	if err := two.Start(t.Context()); err != nil {
		t.Fatal(err)
	}
	early.wantExit(t, 7, "")
	late.wantExit(t, 7, "")
}
