package main

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"os/exec"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
)

// turn is the time for which a candidate works before the next one takes its turn. The other load of the
// machine, and the distribution of processes over the CPUs, change from second to second. With many short
// turns, they affect all candidates equally. Turns are long in comparison with the time in which a proxy
// resumes its work and fills the CPU caches.
const turn = 200 * time.Millisecond

// longestRun is the maximum time that a candidate may work to complete its runs.
const longestRun = time.Minute

// runsTogether is the number of runs with one pgbench process. The next runs use new connections, because it is a
// matter of chance how evenly a proxy distributes connections over its threads.
const runsTogether = 4

// measure measures the candidates in turns. Each has its own pgbench process, and only one of them runs at a
// time.
func (b *bench) measure(all []candidate, mode, clients string) ([]result, error) {
	out := make([]result, len(all))
	for done := 0; done < *rounds; {
		runs := min(runsTogether, *rounds-done)
		workers, err := b.work(all, mode, clients, runs)
		if err != nil {
			return nil, fmt.Errorf("%s, %s clients: %w", mode, clients, err)
		}
		for i, w := range workers {
			for run := range runs {
				tps, cpu := w.result(run)
				out[i].tps = append(out[i].tps, tps)
				out[i].cpu = append(out[i].cpu, cpu)
			}
		}
		done += runs
	}
	return out, nil
}

// work returns workers that have completed the given number of runs and have ended.
func (b *bench) work(all []candidate, mode, clients string, runs int) ([]*worker, error) {
	var workers []*worker
	defer func() {
		for _, w := range workers {
			w.kill()
		}
	}()

	for _, c := range all {
		w, err := startWorker(b.ctx, c, mode, clients)
		if err != nil {
			return nil, err
		}
		workers = append(workers, w)
	}

	for enough := false; !enough; {
		enough = true
		for _, i := range rand.Perm(len(workers)) { // change the order, because candidates may affect the next one
			w := workers[i]
			if err := w.work(turn); err != nil {
				return nil, fmt.Errorf("%s: %w", w.c.name, err)
			}
			switch {
			case w.enough(runs):
			case w.worked < longestRun:
				enough = false
			default:
				return nil, fmt.Errorf("%s: too few transactions in a minute of work", w.c.name)
			}
		}
	}
	return workers, b.ctx.Err()
}

// worker is a pgbench process that runs only during its turns.
type worker struct {
	c    candidate
	cmd  *exec.Cmd
	told chan struct{} // closed when pgbench has ended

	mu         sync.Mutex
	worked     time.Duration // duration of all completed turns
	used       time.Duration // CPU time of the proxy in these turns
	since      time.Time     // start of the current turn; zero if there is none
	usedBefore time.Duration // CPU time of the proxy before the current turn
	count      float64       // number of transactions
	at         float64       // time of the last progress report, in seconds
	marks      []moment      // the end of the warm-up, and the end of each run
	other      []string      // other output of pgbench
}

// moment is the progress of a worker at a certain time.
type moment struct {
	worked, used time.Duration
	count        float64
}

// now returns the current progress. The caller must hold mu.
func (w *worker) now() moment {
	m := moment{w.worked, w.used, w.count}
	if !w.since.IsZero() {
		m.worked += time.Since(w.since)
		m.used += cpuTime(w.c.pid) - w.usedBefore
	}
	return m
}

// startWorker starts a worker and suspends it until its first turn.
func startWorker(ctx context.Context, c candidate, mode, clients string) (*worker, error) {
	path, err := pgtest.Program("pgbench")
	if err != nil {
		return nil, err
	}

	// The run time is a day, because the worker is killed after enough runs.
	args := []string{
		"-h", "127.0.0.1", "-p", strconv.Itoa(c.port), "-U", "postgres", "-n", "-M", mode, "-c", clients, "-j", "1",
		"-P", "1", "--progress-timestamp", "-T", "86400",
	}
	if c.scripts == nil {
		args = append(args, "-S")
	} else {
		for _, file := range c.scripts(mode) {
			args = append(args, "-f", file)
		}
	}
	if c.logins {
		args = append(args, "-C")
	}

	w := &worker{c: c, cmd: exec.CommandContext(ctx, path, append(args, "postgres")...), told: make(chan struct{})}
	sslMode := "disable"
	if c.tls {
		sslMode = "require"
	}
	w.cmd.Env = append(os.Environ(), "PGSSLMODE="+sslMode)

	said, err := w.cmd.StderrPipe()
	if err != nil {
		return nil, err
	}
	if err := w.cmd.Start(); err != nil {
		return nil, err
	}

	go w.listen(said)
	if err := w.cmd.Process.Signal(syscall.SIGSTOP); err != nil {
		w.kill()
		return nil, err
	}
	return w, nil
}

// work runs the worker for a turn.
func (w *worker) work(d time.Duration) error {
	w.mu.Lock()
	w.usedBefore = cpuTime(w.c.pid)
	w.since = time.Now()
	w.mu.Unlock()

	if err := w.cmd.Process.Signal(syscall.SIGCONT); err != nil {
		return err
	}

	over := time.NewTimer(d)
	defer over.Stop()
	select {
	case <-over.C:
	case <-w.told:
		w.mu.Lock()
		defer w.mu.Unlock()
		return fmt.Errorf("pgbench has ended: %s", strings.Join(w.other, "; "))
	}

	err := w.cmd.Process.Signal(syscall.SIGSTOP)
	w.mu.Lock()
	defer w.mu.Unlock()
	now := w.now()
	w.worked = now.worked
	w.used = now.used
	w.since = time.Time{}
	return err
}

var progressLine = regexp.MustCompile(`^progress: ([0-9.]+) s, ([0-9.]+) tps`)

// listen reads the output of pgbench, which reports the number of transactions once a second. Reports during
// the warm-up do not count, because servers are slow after their start.
func (w *worker) listen(said io.Reader) {
	defer close(w.told)
	for lines := bufio.NewScanner(said); lines.Scan(); {
		w.mu.Lock()
		if found := progressLine.FindStringSubmatch(lines.Text()); found != nil {
			w.progress(found[1], found[2])
		} else {
			w.other = append(w.other, lines.Text())
		}
		w.mu.Unlock()
	}
}

// progress processes a progress report. The caller must hold mu.
func (w *worker) progress(at, rate string) {
	now, _ := strconv.ParseFloat(at, 64)
	tps, _ := strconv.ParseFloat(rate, 64)
	if w.at != 0 { // the first report only sets the start time
		w.count += tps * (now - w.at)
	}
	w.at = now

	switch m := w.now(); {
	case m.worked < duration(*warmUp) || w.marks == nil:
		w.marks = []moment{m}
	case enoughSince(w.marks[len(w.marks)-1], m):
		w.marks = append(w.marks, m)
	}
}

// enoughSince reports whether the time between two moments is sufficient for a run.
func enoughSince(a, b moment) bool {
	return b.count > a.count && b.worked-a.worked >= duration(*seconds)
}

// enough reports whether the worker has completed the given number of runs.
func (w *worker) enough(runs int) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return len(w.marks) > runs
}

func duration(seconds float64) time.Duration { return time.Duration(seconds * float64(time.Second)) }

// result returns the transactions per second in a run, and the CPU time of the proxy per transaction in µs.
func (w *worker) result(run int) (tps, cpu float64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	a, b := w.marks[run], w.marks[run+1]
	n := b.count - a.count
	return n / (b.worked - a.worked).Seconds(), float64((b.used - a.used).Nanoseconds()) / 1000 / n
}

// kill ends the worker.
func (w *worker) kill() {
	_ = w.cmd.Process.Kill()
	<-w.told
	_ = w.cmd.Wait()
}
