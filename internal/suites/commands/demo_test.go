package commands

import (
	"bytes"
	"errors"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/raftproxy/raftproxy/internal/sandbox/admit"
	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/sys/child"
	"github.com/raftproxy/raftproxy/internal/testing/e2e"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/poll"
)

// demoRun is a running demo of the real program.
type demoRun struct {
	cmd  *exec.Cmd
	out  *safeBuffer
	tmp  string
	shm  []string // directories of the nodes' segments
	pids []int    // all descendants of the demo, at the time when it was ready
	urls []string
	done chan error
}

// safeBuffer is a buffer that a process writes and a test reads.
type safeBuffer struct {
	mu sync.Mutex
	b  bytes.Buffer
}

func (b *safeBuffer) Write(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.b.Write(p)
}

// String returns what was written so far.
func (b *safeBuffer) String() string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.b.String()
}

var (
	psqlLine = regexp.MustCompile(`node \d:  PGPASSWORD=(\w+) psql -h (\S+) -p (\d+) -U postgres postgres\n`)
	shmFlag  = regexp.MustCompile(`--shm-path\x00([^\x00]+)`)
)

// launchDemo runs the demo as the given user, with additional environment variables.
func launchDemo(t *testing.T, nodes int, uid int, env []string, args ...string) *demoRun {
	t.Helper()
	admit.Test(t, admit.Nodes)
	tmp, err := os.MkdirTemp("/tmp", "rpdemo")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = os.RemoveAll(tmp) })
	if err := errors.Join(os.Chmod(tmp, 0o711), os.Chown(tmp, uid, -1)); err != nil {
		t.Fatal(err)
	}

	d := &demoRun{
		cmd:  exec.Command(e2e.Program(), append([]string{"demo", "--nodes", strconv.Itoa(nodes)}, args...)...),
		out:  &safeBuffer{},
		tmp:  tmp,
		done: make(chan error, 1),
	}
	d.cmd.Env = slices.Concat(os.Environ(), env, []string{"TMPDIR=" + tmp})
	d.cmd.Dir = "/"
	d.cmd.Stdout = d.out
	d.cmd.Stderr = d.out
	if uid != os.Geteuid() {
		d.cmd.SysProcAttr = &syscall.SysProcAttr{Credential: &syscall.Credential{Uid: uint32(uid), Gid: uint32(uid)}}
	}

	if err := d.cmd.Start(); err != nil {
		t.Fatal(err)
	}
	go func() { d.done <- d.cmd.Wait() }()
	t.Cleanup(func() { _ = d.cmd.Process.Kill() })
	return d
}

// startDemo runs the demo as the given user, and waits until it is ready.
func startDemo(t *testing.T, nodes int, uid int, args ...string) *demoRun {
	t.Helper()
	return awaitDemo(t, launchDemo(t, nodes, uid, nil, args...), nodes)
}

// awaitDemo waits until a demo is ready, and checks that its ports need the printed password.
func awaitDemo(t *testing.T, d *demoRun, nodes int) *demoRun {
	t.Helper()
	poll.For(t, "the demo", func() error {
		select {
		case err := <-d.done:
			t.Fatalf("the demo ended: %v\n%s", err, d.out)
		default:
		}
		if !strings.Contains(d.out.String(), "Ctrl-C ends") {
			return errors.New(d.out.String())
		}
		return nil
	})

	for _, m := range psqlLine.FindAllStringSubmatch(d.out.String(), -1) {
		d.urls = append(d.urls, pgtest.URL(m[2]+":"+m[3], m[1]))
	}
	d.pids = descendants(d.cmd.Process.Pid)
	for _, pid := range d.pids {
		cmdline, _ := os.ReadFile("/proc/" + strconv.Itoa(pid) + "/cmdline") // ignore a process that has ended
		if m := shmFlag.FindSubmatch(cmdline); m != nil {
			d.shm = append(d.shm, filepath.Dir(string(m[1])))
		}
	}

	if len(d.urls) != nodes || len(d.shm) != nodes || len(d.pids) < 2*nodes {
		t.Fatalf("got %d psql lines, segments %q, processes %d; want them for each node\n%s",
			len(d.urls), d.shm, d.pids, d.out)
	}
	d.wantPasswordNeeded(t)
	return d
}

// stat returns the fields of /proc/PID/stat that follow the process name, beginning with the state and the parent. It
// returns nil if there is no such process.
func stat(pid int) []string {
	b, err := os.ReadFile("/proc/" + strconv.Itoa(pid) + "/stat")
	if err != nil {
		return nil
	}
	return strings.Fields(string(b[bytes.LastIndexByte(b, ')')+1:]))
}

// descendants returns all descendants of a process.
func descendants(pid int) []int {
	parents := map[int]int{}
	entries, _ := filepath.Glob("/proc/[0-9]*")
	for _, e := range entries {
		if id, err := strconv.Atoi(filepath.Base(e)); err == nil {
			if f := stat(id); len(f) > 1 {
				parents[id], _ = strconv.Atoi(f[1])
			}
		}
	}

	var all []int
	for id := range parents {
		for p := parents[id]; p > 1; p = parents[p] {
			if p == pid {
				all = append(all, id)
				break
			}
		}
	}
	return all
}

// end waits until the demo has ended, and returns its exit code.
func (d *demoRun) end(t *testing.T) int {
	t.Helper()
	select {
	case <-d.done:
		return d.cmd.ProcessState.ExitCode()
	case <-time.After(poll.Limit):
		t.Fatalf("the demo does not end\n%s", d.out)
		return -1
	}
}

// noProcessLeft waits until all processes of the demo are gone. Those whose parent was killed need a moment.
func (d *demoRun) noProcessLeft(t *testing.T) {
	t.Helper()
	poll.For(t, "the end of all processes", func() error {
		for _, pid := range d.pids {
			if f := stat(pid); f != nil && f[0] != "Z" {
				return errors.New("process " + strconv.Itoa(pid) + " is alive")
			}
		}
		return nil
	})
}

// nothingLeft checks that the demo has left no files and no processes.
func (d *demoRun) nothingLeft(t *testing.T) {
	t.Helper()
	for _, pid := range d.pids {
		if f := stat(pid); f != nil && f[0] != "Z" {
			t.Errorf("process %d is alive", pid)
		}
	}
	if left, err := os.ReadDir(d.tmp); err != nil || len(left) > 0 {
		t.Errorf("left in %s: %v, %v", d.tmp, left, err)
	}
	for _, dir := range d.shm {
		for _, path := range []string{dir, filepath.Dir(dir)} {
			if _, err := os.Stat(path); !errors.Is(err, os.ErrNotExist) {
				t.Errorf("left in shared memory: %s", path)
			}
		}
	}
}

func TestDemo(t *testing.T) {
	t.Parallel()
	users := map[string]int{"as this user": os.Geteuid()}
	if os.Geteuid() == 0 && !need.BelowCI(t) {
		users["as an ordinary user"] = 65534
	}
	for name, uid := range users {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			d := startDemo(t, 3, uid)
			out := d.out.String()
			if !strings.Contains(out, "Ready: 3 nodes. Node ") || !strings.Contains(out, "raftable('greeting', 'hello')") {
				t.Errorf("the demo does not report 3 nodes and an example:\n%s", out)
			}

			e2e.MustPsql(t, d.urls[0], "select raftable('greeting', 'hello')")
			for _, url := range d.urls {
				e2e.WaitForOutput(t, url, "select raftable('greeting')", "hello")
				e2e.WaitForOutput(t, url, "select * from raftable()", "greeting|hello")
			}
			d.tryLock(t)
			d.openStatusPage(t)
			if err := d.says(`(?s)demo --replicas .*demo --patroni `); err != nil {
				t.Errorf("the demo does not name the failover demos:\n%v", err)
			}

			if err := d.cmd.Process.Signal(syscall.SIGINT); err != nil {
				t.Fatal(err)
			}
			if code := d.end(t); code != 0 {
				t.Errorf("the exit code is %d, want 0\n%s", code, d.out)
			}
			d.nothingLeft(t)
		})
	}
}

// tryLock runs the lock example that the demo prints. Each session releases the lock when it ends.
func (d *demoRun) tryLock(t *testing.T) {
	t.Helper()
	statements := regexp.MustCompile(`begin; select raftable_lock\(.*\);`).FindAllString(d.out.String(), -1)
	if len(statements) != 2 {
		t.Fatalf("the demo prints no lock example for two sessions:\n%s", d.out)
	}
	for i, sql := range statements {
		e2e.MustPsql(t, d.urls[i], sql)
	}
}

// openStatusPage requests the status page at the address that the demo prints.
func (d *demoRun) openStatusPage(t *testing.T) {
	t.Helper()
	url := regexp.MustCompile(`http://\S+`).FindString(d.out.String())
	req, err := http.NewRequestWithContext(t.Context(), http.MethodGet, url, nil)
	if err != nil {
		t.Fatal(err)
	}
	req.Header.Set("Accept", "text/html")
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		t.Fatalf("cannot load the status page: %v\n%s", err, d.out)
	}
	defer resp.Body.Close()
	if kind := resp.Header.Get("Content-Type"); resp.StatusCode != http.StatusOK || !strings.HasPrefix(kind, "text/html") {
		t.Errorf("GET %s: got %s with type %s, want 200 with text/html", url, resp.Status, kind)
	}
}

// victim returns a child process of the demo that runs the given program.
func (d *demoRun) victim(t *testing.T, program string) int {
	t.Helper()
	for _, pid := range d.pids {
		comm, _ := os.ReadFile("/proc/" + strconv.Itoa(pid) + "/comm")
		f := stat(pid)
		if len(f) > 1 && f[1] == strconv.Itoa(d.cmd.Process.Pid) && strings.TrimSpace(string(comm)) == program {
			return pid
		}
	}
	t.Fatalf("no %s among %d", program, d.pids)
	return 0
}

func TestDemoEndsWithItsServers(t *testing.T) {
	need.CI(t)
	t.Parallel()
	d := startDemo(t, 1, os.Geteuid())
	if err := syscall.Kill(d.victim(t, "postgres"), syscall.SIGKILL); err != nil {
		t.Fatal(err)
	}
	if code := d.end(t); code != 1 || !strings.Contains(d.out.String(), "server of node 1 has exited") {
		t.Errorf("the exit code is %d, want 1 and a message that the server has exited\n%s", code, d.out)
	}
	d.noProcessLeft(t)
	d.nothingLeft(t)
}

// TestDemoInstructions checks that the commands which the demo prints work. They kill the leader and add a node.
func TestDemoInstructions(t *testing.T) {
	need.CI(t)
	t.Parallel()
	d := startDemo(t, 3, os.Geteuid())
	need.Program(t, "kill")
	e2e.MustPsql(t, d.urls[0], "select raftable('greeting', 'hello')")

	var node *exec.Cmd
	for line := range strings.Lines(d.out.String()) {
		words := strings.Fields(line)
		switch {
		case strings.HasPrefix(line, "  kill "):
			if out, err := exec.Command(words[0], words[1:]...).CombinedOutput(); err != nil {
				t.Fatalf("the demo's kill command failed: %v\n%s", err, out)
			}
			poll.For(t, "another node leads", func() error { return d.says(`Node \d .* has exited. .* node \d leads`) })
			poll.For(t, "the node is back", func() error { return d.says(`Node \d is back, .* leads`) })
		case strings.Contains(line, " serve --config "):
			node = exec.Command(words[0], words[1:]...)
			if err := node.Start(); err != nil {
				t.Fatal(err)
			}
			defer func() { _ = node.Process.Kill(); _ = node.Wait() }()
		case strings.Contains(line, " members "):
			poll.For(t, line, func() error {
				out, err := exec.Command(words[0], words[1:]...).CombinedOutput()
				succeeded := strings.Contains(string(out), "member 4 is") || strings.Count(string(out), "reachable") == 3
				if err != nil || !succeeded {
					return fmt.Errorf("%v: %s", err, out)
				}
				return nil
			})
		}
	}

	if node == nil {
		t.Fatalf("the demo does not say how to add a node:\n%s", d.out)
	}

	// Kill the node first and then interrupt the demo, in the order that the demo's instructions give.
	if err := errors.Join(node.Process.Kill(), d.cmd.Process.Signal(syscall.SIGINT)); err != nil {
		t.Fatal(err)
	}
	if code := d.end(t); code != 0 {
		t.Errorf("the exit code is %d, want 0\n%s", code, d.out)
	}
}

// says returns an error unless the output of the demo matches a regular expression.
func (d *demoRun) says(what string) error {
	if !regexp.MustCompile(what).MatchString(d.out.String()) {
		return errors.New(d.out.String())
	}
	return nil
}

// TestKilledDemoLeavesNoProcess kills the demo itself. The kernel must end the processes that it has started.
func TestKilledDemoLeavesNoProcess(t *testing.T) {
	need.CI(t)
	t.Parallel()
	d := startDemo(t, 1, os.Geteuid())
	defer func() {
		for _, dir := range d.shm {
			_ = os.RemoveAll(filepath.Dir(dir))
		}
	}()
	if err := d.cmd.Process.Kill(); err != nil {
		t.Fatal(err)
	}
	d.end(t)
	d.noProcessLeft(t)
}

// TestDemoReplicas checks that the demo's printed failover commands work, while a session is open on every port.
func TestDemoReplicas(t *testing.T) {
	need.CI(t)
	t.Parallel()
	d := startDemo(t, 3, os.Geteuid(), "--replicas")
	d.openStatusPage(t)
	e2e.MustPsql(t, d.urls[0], "CREATE TABLE t (n int)")
	e2e.WaitForOutput(t, d.urls[0],
		"SELECT count(*) FROM pg_stat_replication WHERE replay_lsn = pg_current_wal_insert_lsn()", "2")

	for line := range strings.Lines(d.out.String()) {
		if strings.HasPrefix(line, "  kill ") || strings.Contains(line, "pg_promote") {
			promote := exec.Command("bash", "-c", strings.Replace(line, "psql", "\"$PSQL\"", 1))
			path, err := pgtest.Program("psql")
			if err != nil {
				t.Fatal(err)
			}
			promote.Env = append(os.Environ(), "PSQL="+path)
			if out, err := promote.CombinedOutput(); err != nil {
				t.Fatalf("the demo's command %q failed: %v\n%s", line, err, out)
			}
		}
	}

	for i, url := range d.urls {
		e2e.MustPsql(t, url, fmt.Sprintf("INSERT INTO t VALUES (%d)", i))
	}
	poll.For(t, "the old primary returns", func() error { return d.says("The server of node 1 is back as a standby") })
	// Wait until both standbys follow the new primary.
	e2e.WaitForOutput(t, d.urls[2], "SELECT count(*) FROM pg_stat_replication", "2")

	if err := d.cmd.Process.Signal(syscall.SIGINT); err != nil {
		t.Fatal(err)
	}
	if code := d.end(t); code != 0 {
		t.Errorf("the exit code is %d, want 0\n%s", code, d.out)
	}
	d.noProcessLeft(t)
	d.nothingLeft(t)
}

// TestDemoPatroni checks that the demo's printed commands for a switchover and a failover work, while a session is open
// on every port.
func TestDemoPatroni(t *testing.T) {
	need.CI(t)
	t.Parallel()
	need.Installed(t, pgtest.HasPatroni())
	d := startDemo(t, 3, os.Geteuid(), "--patroni")
	e2e.MustPsql(t, d.urls[0], "CREATE TABLE t (n int PRIMARY KEY)")

	rows := 0
	insert := func() { // insert writes through every node, so each must know the new primary
		t.Helper()
		for _, url := range d.urls {
			poll.For(t, "a write", func() error { // retry; a failed attempt may have committed, hence ON CONFLICT
				_, err := e2e.Psql(t.Context(), url, fmt.Sprintf("INSERT INTO t VALUES (%d) ON CONFLICT DO NOTHING", rows))
				return err
			})
			rows++
		}
		e2e.WaitForOutput(t, d.urls[0], "SELECT count(*) FROM t", strconv.Itoa(rows))
	}

	command := func(pattern string) {
		t.Helper()
		poll.For(t, pattern, func() error { return d.says(pattern) })
		lines := regexp.MustCompile(pattern).FindAllStringSubmatch(d.out.String(), -1)
		line := lines[len(lines)-1][1]
		poll.For(t, line, func() error {
			out, err := exec.Command("bash", "-c", line).CombinedOutput()
			if err != nil {
				t.Fatalf("the demo's command %q failed: %v\n%s", line, err, out)
			}
			t.Logf("%s:\n%s", line, out)
			// Patroni refuses the switchover if the candidate needs more than two seconds to answer. patronictl still
			// exits with 0 in that case.
			if regexp.MustCompile(`Switchover failed, details: (412|503, Switchover failed)`).Match(out) {
				return errors.New(string(out))
			}
			return nil
		})
	}

	command(`Switch over to another server:\n  (patronictl .*)\n`)
	command(`Kill it, too:\n  (kill .*)\n`)
	insert()
	poll.For(t, "the old primary returns", func() error { return d.says(`The server of node \d is back as a standby`) })
	e2e.WaitForOutput(t, d.urls[2], "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming'", "2")

	// The postmasters are not descendants of the demo, because Patroni detaches them.
	running := processesIn(d.tmp)
	if len(running) < 9 {
		t.Fatalf("processes %d, want three nodes, each with a Patroni and a postmaster", running)
	}
	d.pids = append(d.pids, running...)
	// Suspend one Patroni to check that the demo does not wait for it. Without the nodes, Patroni needs a long time to
	// stop.
	if err := syscall.Kill(d.victim(t, "patroni"), syscall.SIGSTOP); err != nil {
		t.Fatal(err)
	}
	if err := d.cmd.Process.Signal(syscall.SIGINT); err != nil {
		t.Fatal(err)
	}
	if code := d.end(t); code != 0 {
		t.Errorf("the exit code is %d, want 0\n%s", code, d.out)
	}
	d.noProcessLeft(t)
	d.nothingLeft(t)
}

// processesIn returns the processes that have a path below dir in their command line.
func processesIn(dir string) (pids []int) {
	entries, _ := os.ReadDir("/proc")
	for _, entry := range entries {
		if pid, err := strconv.Atoi(entry.Name()); err == nil && strings.Contains(child.Command(pid), dir+"/") {
			pids = append(pids, pid)
		}
	}
	return pids
}
