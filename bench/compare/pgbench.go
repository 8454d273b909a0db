package main

import (
	"context"
	"fmt"
	"os/exec"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
)

// candidate is a server or proxy to which clients connect.
type candidate struct {
	name string
	port int
	pid  int // process ID of the proxy; 0 for PostgreSQL

	other   bool                       // a raftproxy from others
	tls     bool                       // its clients use TLS
	logins  bool                       // its clients log in for each transaction
	scripts func(mode string) []string // script files for pgbench; nil for the built-in select-only script
}

// result has the results of a candidate's runs.
type result struct{ tps, cpu []float64 } // cpu is in µs per transaction; 0 without a proxy

func (r result) String() string {
	tps, cpu := median(r.tps), median(r.cpu)
	rate := fmt.Sprintf("%.1f k", tps/1000)
	if tps < 1000 {
		rate = fmt.Sprintf("%.0f", tps)
	}
	if cpu == 0 {
		return rate
	}
	return fmt.Sprintf("%s, %.1f µs", rate, cpu)
}

// table measures every mode with every number of clients. compare returns the ratios for the columns in
// headings.
func (b *bench) table(
	all []candidate, otherModes, otherClients string, headings []string, compare func(mode string, r []result) []bar,
) error {
	b.head([]string{"mode", "clients"}, names(all), headings)
	for _, mode := range list(*modes, otherModes) {
		for _, n := range list(*clients, otherClients) {
			err := b.row([]string{mode, n}, func() (rates []string, ratios []bar, err error) {
				r, err := b.measure(all, mode, n)
				if err != nil {
					return nil, nil, err
				}
				for _, one := range r {
					rates = append(rates, one.String())
				}
				return rates, compare(mode, r), nil
			})
			if err != nil {
				return err
			}
		}
	}
	return nil
}

// cpuTime returns the CPU time that a process has used, as accounted by the scheduler, or 0 if there is no
// such process. It is called during turns, so it must not take much longer for a process with more threads.
func cpuTime(pid int) time.Duration {
	var used unix.Timespec
	const schedulerClock = 2 // CPUCLOCK_SCHED of the kernel
	if pid == 0 || unix.ClockGettime(int32(^pid<<3|schedulerClock), &used) != nil {
		return 0
	}
	return time.Duration(used.Nano())
}

// keys is the number of keys in the replicated table. The table kv has more rows, so that PostgreSQL uses its
// indexes.
const keys = 100

// prepare creates the tables.
func prepare(ctx context.Context, pg *pgtest.Server) error {
	path, err := pgtest.Program("pgbench")
	if err != nil {
		return err
	}
	out, err := exec.CommandContext(ctx, path, "-i", "-q", "-s", "5", "-h", "127.0.0.1", "-p", strconv.Itoa(pg.Port()),
		"-U", "postgres", "postgres").CombinedOutput()
	if err != nil {
		return fmt.Errorf("pgbench -i: %w: %s", err, out)
	}
	return sql(ctx, pg.Port(), fmt.Sprintf("CREATE TABLE kv (key varchar(64) PRIMARY KEY, value text); "+
		"INSERT INTO kv SELECT i::text, 'value ' || i FROM generate_series(1, %d) i; CREATE INDEX ON kv (value); "+
		"CREATE UNLOGGED TABLE bulk (a int, b text); VACUUM ANALYZE kv", 100*keys))
}

// sql executes statements, which are separated by "; ".
func sql(ctx context.Context, port int, text string) error {
	return pgtest.Execute(ctx, pgtest.URL(fmt.Sprintf("127.0.0.1:%d", port), ""), strings.Split(text, "; ")...)
}
