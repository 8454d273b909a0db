// Command measure runs a benchmark on temporary nodes, each with a PostgreSQL server. Without arguments, it lists the
// benchmarks.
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
	"text/tabwriter"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/testing/downtime"
)

// benchmark is a subcommand.
type benchmark struct {
	name, help string
	rounds     int                 // the default of -rounds
	flags      func(*flag.FlagSet) // defines its own flags, if it has any
	run        func(context.Context, *trial) error
}

var benchmarks = []benchmark{
	{"batches", "a driver's batch of sets, beside one statement", 100, batchFlags, batches},
	{"commits", "transactions with a write at commit, on separate keys and on one key", 5, commitFlags, commits},
	{"distant", "common calls with a distant server, beside a direct connection", 200, distantFlags, distant},
	{"expiring", "values that expire beside plain writes, and a try beside a lock", 9, expiringFlags, expiring},
	{"failover", "how long sets fail after the leader's process has ended", 20, nil, failover},
	{"hits", "the hit ratio and memory of Django's cache, beside Redis; run it in a checkout", 1, nil, hits},
	{"incr", "Django's incr on one key, from many processes; run it in a checkout", 1, nil, incr},
	{"keys", "computed keys, beside a table with a primary key", 200, keyFlags, computedKeys},
	{"keyv", "setMany and clear with the store for Keyv; run it in a checkout", 1, nil, keyv},
	{"primary", "how soon clients can write after a promotion, beside HAProxy", 10, primaryFlags, primary},
	{"redis", "plain calls, beside a Redis with two replicas that syncs each write", 5, turnFlags, besideRedis},
	{"rolling", "sets and local gets while all nodes restart one after the other", 20, nil, rolling},
	{"session", "requests that change one session of Express; run it in a checkout", 1, sessionFlags, busySession},
	{"steady", "the slowest calls of a site with a full table, beside a durable Redis", 3, steadyFlags, steady},
	{"stores", "Express and Django in production, beside Redis and a table; run it in a checkout", 5, storeFlags, stores},
	{"writes", "concurrent writes, and other calls beside them, compared with other builds", 11, writeFlags, writes},
}

func main() {
	log.SetFlags(0)
	i := slices.IndexFunc(benchmarks, func(b benchmark) bool { return len(os.Args) > 1 && b.name == os.Args[1] })
	if i < 0 {
		log.Print("usage: measure BENCHMARK [FLAG...]")
		for _, b := range benchmarks {
			log.Printf("  %-10s%s", b.name, b.help)
		}
		os.Exit(2)
	}

	b := benchmarks[i]
	t := &trial{out: tabwriter.NewWriter(os.Stdout, 0, 0, 2, ' ', 0)}
	flags := flag.NewFlagSet(b.name, flag.ExitOnError)
	flags.StringVar(&t.program, "raftproxy", "bin/raftproxy", "the binary to measure")
	flags.IntVar(&t.rounds, "rounds", b.rounds, "how often to repeat each measurement")
	if b.flags != nil {
		b.flags(flags)
	}
	_ = flags.Parse(os.Args[2:]) // exits on an error
	if t.rounds < 1 {
		log.Fatal("-rounds must be at least 1")
	}

	err := errors.Join(b.run(context.Background(), t), t.out.Flush(), t.cleanUp())
	if err != nil {
		log.Fatalf("the benchmark %s failed: %v", b.name, err)
	}
}

// trial is a run of a benchmark.
type trial struct {
	program  string
	rounds   int
	out      *tabwriter.Writer
	cleanups []func() error
	servers  []startedServer
}

// cleanUp stops everything that the trial has started so far.
func (t *trial) cleanUp() (err error) {
	for _, cleanup := range slices.Backward(t.cleanups) {
		err = errors.Join(err, cleanup())
	}
	t.cleanups = nil
	t.servers = nil
	return err
}

// start starts a group, which runs until the benchmark has ended.
func (t *trial) start(ctx context.Context, options group.Options) (*group.Group, error) {
	options.Binary = t.program
	g, err := group.Start(ctx, options)
	if err == nil {
		t.cleanups = append(t.cleanups, g.Close)
	}
	return g, err
}

// row adds a row to the table of results. Tabs separate its columns.
func (t *trial) row(format string, args ...any) {
	_, _ = fmt.Fprintf(t.out, format+"\n", args...)
}

// takeTurns calls run for each of n candidates in each round, so that they suffer equally from other load. It returns
// their median times in milliseconds.
func takeTurns(rounds, n int, run func(candidate int) error) (medians []float64, err error) {
	times := make([][]time.Duration, n)
	for range rounds {
		for i := range n {
			began := time.Now()
			if err := run(i); err != nil {
				return nil, err
			}
			times[i] = append(times[i], time.Since(began))
		}
	}
	for _, all := range times {
		slices.Sort(all)
		medians = append(medians, all[len(all)/2].Seconds()*1000)
	}
	return medians, nil
}

// percentiles returns percentiles of times in whole milliseconds, as columns of a row.
func percentiles(times []time.Duration, percents ...int) string {
	var columns []string
	for _, percent := range percents {
		columns = append(columns, downtime.Percentile(times, percent).Round(time.Millisecond).String())
	}
	return strings.Join(columns, "\t")
}

// repeat lets a client execute a statement repeatedly, with the time as its parameter. stop waits until the last call
// has ended.
func repeat(ctx context.Context, c *downtime.Client, sql string) (stop func()) {
	working, cancel := context.WithCancel(ctx)
	done := make(chan struct{})
	go func() {
		defer close(done)
		c.Run(working, func(_ context.Context, conn *pgx.Conn) error {
			_, err := conn.Exec(ctx, sql, time.Now().String())
			return err
		})
	}()
	return func() {
		cancel()
		<-done
	}
}
