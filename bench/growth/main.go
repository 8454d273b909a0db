// Command growth runs each kind of work on a new node, at a usual size and at ten times that size. It prints how the
// node's CPU time and memory grow, and the longest wait of a bystander that sends SELECT 1 and sets a key.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"log"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"
	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
)

var (
	program = flag.String("raftproxy", "bin/raftproxy", "the binary to measure")
	only    = flag.String("work", "", "only measure work whose name contains this text")
	rounds  = flag.Int("rounds", 3, "number of rounds; each figure is the median")
)

// The command fails if a figure exceeds these limits.
const (
	maxGrowth = 15
	maxDelay  = 100 // milliseconds beyond the longest wait on an idle node
)

func main() {
	flag.Parse()
	log.SetFlags(0)
	if err := run(context.Background()); err != nil {
		log.Fatal("growth: ", err)
	}
}

// cost has the node's CPU time in ms, the growth of its peak memory in MiB, and the bystander's longest wait in ms.
type cost struct{ cpu, memory, wait float64 }

func run(ctx context.Context) error {
	idle, err := medianCost(ctx, work{run: func(*trial) { time.Sleep(2 * time.Second) }}, 0)
	if err != nil {
		return err
	}
	fmt.Printf("| work | usual size | CPU time, ms | growth | memory, MiB | growth | longest wait, ms |\n"+
		"|---|---|---|---|---|---|---|\n| none | | | | | | %.0f |\n", idle.wait)

	var problems []error
	for _, w := range works {
		if !strings.Contains(w.name, *only) {
			continue
		}
		usual, err1 := medianCost(ctx, w, w.size)
		large, err2 := medianCost(ctx, w, 10*w.size)
		if err := errors.Join(err1, err2); err != nil {
			problems = append(problems, fmt.Errorf("%s: %w", w.name, err))
			continue
		}

		cpu := large.cpu / usual.cpu
		memory := large.memory / usual.memory
		fmt.Printf("| %s | %d | %.0f | %.1f | %.0f | %.1f | %.0f |\n",
			w.name, w.size, usual.cpu, cpu, usual.memory, memory, large.wait)
		if max(cpu, memory) > maxGrowth || large.wait > idle.wait+maxDelay {
			problems = append(problems, fmt.Errorf("%s: a figure exceeds its limit", w.name))
		}
	}
	return errors.Join(problems...)
}

func medianCost(ctx context.Context, w work, size int) (cost, error) {
	var cpu, memory, wait []float64
	for range *rounds {
		c, err := measure(ctx, w, size)
		if err != nil {
			return cost{}, err
		}
		cpu = append(cpu, c.cpu)
		memory = append(memory, c.memory)
		wait = append(wait, c.wait)
	}
	median := func(all []float64) float64 { slices.Sort(all); return all[len(all)/2] }
	return cost{median(cpu), median(memory), median(wait)}, nil
}

func measure(ctx context.Context, w work, size int) (c cost, err error) {
	g, err := group.Start(ctx, group.Options{
		Binary: *program, Nodes: 1, Plain: true, Etcd: true,
		Args:     func(*group.Node) []string { return []string{"--set-timeout", "2m"} },
		Postgres: pgtest.Options{Config: []string{"max_connections = 600", "max_locks_per_transaction = 128"}},
	})
	if err != nil {
		return c, err
	}
	defer func() { err = errors.Join(err, g.Close()) }()

	ctx, end := context.WithTimeout(ctx, 3*time.Minute)
	defer end()
	t := &trial{ctx: ctx, node: g.Nodes()[0], size: size}
	bystander := t.connect()
	t.conn = t.connect()
	t.exec("SELECT raftable('first', 'call')")
	if prepare := preparations[w.name]; prepare != nil {
		prepare(t)
		t.fail(awaitIdle(ctx, t.node.Pid()))
	}
	unix.Sync() // otherwise the bystander's writes could wait for the files of the new server, or of an earlier trial

	before, err := usage(t.node.Pid())
	if err != nil || t.err != nil {
		return c, errors.Join(err, t.err)
	}

	var watching errgroup.Group
	done := make(chan struct{})
	watching.Go(func() (err error) {
		c.wait, err = longestWait(ctx, bystander, done)
		return err
	})

	w.run(t)
	close(done)
	t.fail(watching.Wait())
	after, err := usage(t.node.Pid())
	c.cpu = after.cpu - before.cpu
	c.memory = max(after.memory-before.memory, 1)
	return c, errors.Join(t.err, err)
}

func longestWait(ctx context.Context, conn *pgx.Conn, done <-chan struct{}) (ms float64, err error) {
	for {
		for _, sql := range []string{"SELECT 1", "SELECT raftable('bystander', 'v')"} {
			began := time.Now()
			if _, err := conn.Exec(ctx, sql); err != nil {
				return 0, fmt.Errorf("the bystander: %w", err)
			}
			ms = max(ms, time.Since(began).Seconds()*1000)
		}
		select {
		case <-done:
			return ms, nil
		case <-time.After(20 * time.Millisecond):
		}
	}
}

// awaitIdle waits until a process has finished its background work, such as a snapshot or a garbage collection.
func awaitIdle(ctx context.Context, pid int) error {
	const maxCPU = 20 // milliseconds in a second
	for previous := 0.0; ctx.Err() == nil; time.Sleep(time.Second) {
		now, err := usage(pid)
		if err != nil || now.cpu-previous < maxCPU {
			return err
		}
		previous = now.cpu
	}
	return fmt.Errorf("the node does not become idle: %w", ctx.Err())
}

// usage returns the CPU time and the peak memory of a process.
func usage(pid int) (c cost, err error) {
	var t unix.Timespec
	if err := unix.ClockGettime(int32(^pid<<3|2), &t); err != nil { // as clock_getcpuclockid computes it
		return c, err
	}
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	if err != nil {
		return c, err
	}
	_, peak, _ := strings.Cut(string(status), "VmHWM:")
	_, err = fmt.Sscan(peak, &c.memory)
	return cost{cpu: float64(t.Nano()) / 1e6, memory: c.memory / 1024}, err
}
