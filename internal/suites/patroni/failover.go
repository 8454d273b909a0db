package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"math/rand/v2"
	"net/http"
	"os"
	"slices"
	"sync"
	"text/tabwriter"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/raftproxy/raftproxy/internal/testing/downtime"
)

// timings are Patroni's defaults, and shorter ones.
var timings = []timing{{TTL: 30, LoopWait: 10, RetryTimeout: 10}, {TTL: 20, LoopWait: 5, RetryTimeout: 5}}

// delays are the times from the end of a primary until a write succeeds.
type delays struct{ direct, first, all time.Duration }

// measureFailovers kills the primaries of two clusters at the same time, one with raftproxy and one with etcd and
// HAProxy, and prints how soon clients can write again.
func measureFailovers(ctx context.Context, binary string) error {
	running, stop := context.WithCancel(ctx)
	defer stop()
	var clusters []*cluster
	for i, name := range []string{"raftproxy", "etcd and HAProxy"} {
		c, err := startCluster(running, binary, options{
			name:    name,
			subnet:  i,
			etcd:    i == 1,
			haproxy: i == 1,
			demotes: true,
			timing:  timings[0],
		})
		if err != nil {
			return err
		}
		defer c.close()
		clusters = append(clusters, c)
	}

	t := tabwriter.NewWriter(os.Stdout, 0, 0, 2, ' ', 0)
	_, _ = fmt.Fprintln(t, "TTL\tSTORE AND PROXY\tNEW PRIMARY\tFIRST CLIENT\tLAST CLIENT")

	for _, setting := range timings {
		results := make([][]delays, len(clusters))
		for round := range *rounds {
			var measuring sync.WaitGroup
			failed := make([]error, len(clusters))
			for i, c := range clusters {
				measuring.Go(func() {
					var d delays
					d, failed[i] = c.failOver(ctx, setting)
					if failed[i] == nil {
						results[i] = append(results[i], d)
						log.Printf("TTL %ds, round %d, %s: %.2fs until there was a primary, %.2fs until the first client could write, "+
							"%.2fs until all could",
							setting.TTL, round+1, c.name, d.direct.Seconds(), d.first.Seconds(), d.all.Seconds())
					}
				})
			}
			measuring.Wait()
			if err := errors.Join(failed...); err != nil {
				return err
			}
		}

		for i, c := range clusters {
			_, _ = fmt.Fprintf(t, "%d s\t%s\t%s\t%s\t%s\n",
				setting.TTL, c.name, summary(results[i], func(d delays) time.Duration { return d.direct }),
				summary(results[i], func(d delays) time.Duration { return d.first }),
				summary(results[i], func(d delays) time.Duration { return d.all }))
		}
	}
	return t.Flush()
}

// summary returns the median and the range.
func summary(all []delays, column func(delays) time.Duration) string {
	var values []time.Duration
	for _, d := range all {
		values = append(values, column(d))
	}
	at := func(percent int) float64 { return downtime.Percentile(values, percent).Seconds() }
	return fmt.Sprintf("%.1f s (%.1f to %.1f)", at(50), at(0), at(100))
}

// failOver ends the primary while clients write through the proxies of all machines, or of the remaining ones. Before
// that, it waits until the cluster is complete.
func (c *cluster) failOver(ctx context.Context, t timing) (d delays, err error) {
	if err := c.awaitRecovery(ctx, nil); err != nil {
		return d, err
	}

	old, err := c.withRole(ctx, "leader")
	if err != nil {
		return d, err
	}
	if err := old.call(ctx, http.MethodPatch, "/config", t, nil); err != nil {
		return d, err
	}
	// Patroni may be anywhere in its loop.
	downtime.Sleep(ctx, 2*time.Duration(t.LoopWait)*time.Second+rand.N(time.Duration(t.LoopWait)*time.Second))

	writing, stop := context.WithCancel(ctx)
	var working sync.WaitGroup
	defer working.Wait()
	defer stop()

	write := func(url string) *downtime.Client {
		one := &downtime.Client{URL: url, Pause: 10 * time.Millisecond, Retry: 10 * time.Millisecond}
		working.Go(func() {
			one.Run(writing, func(ctx context.Context, conn *pgx.Conn) error {
				_, err := conn.Exec(ctx, "INSERT INTO probes VALUES ('')")
				return err
			})
		})
		return one
	}

	var clients []*downtime.Client
	for _, m := range c.machines {
		if !*power || m != old {
			clients = append(clients, write(m.proxied()))
		}
	}
	if _, err := downtime.Await(ctx, clients, time.Now()); err != nil {
		return d, err
	}

	restore, err := c.end(ctx, old)
	if err != nil {
		return d, err
	}
	defer restore()
	killed := time.Now()

	direct := make(chan time.Time, machines)
	for _, m := range c.others(old) {
		one := write(m.direct())
		working.Go(func() {
			if ended, err := downtime.Await(writing, []*downtime.Client{one}, killed); err == nil {
				direct <- ended[0]
			}
		})
	}

	ended, err := downtime.Await(ctx, clients, killed)
	if err != nil {
		return d, err
	}
	slices.SortFunc(ended, time.Time.Compare)
	return delays{direct: (<-direct).Sub(killed), first: ended[0].Sub(killed), all: ended[len(ended)-1].Sub(killed)}, nil
}

// end kills PostgreSQL and Patroni on a machine, or cuts its power, until restore is called.
func (c *cluster) end(ctx context.Context, m *machine) (restore func(), err error) {
	if !*power {
		return m.killDatabase(), nil
	}
	return c.cutPower(ctx, m)
}

// cutPower cuts the power of a machine until restore is called.
func (c *cluster) cutPower(ctx context.Context, m *machine) (restore func(), err error) {
	// The connections of a machine without power stay open at the other end, so its packets are lost first.
	if err := c.loseAll(m, 1); err != nil {
		return nil, err
	}
	off, restore := context.WithCancel(ctx)
	go func() {
		m.reset(off, recoverLimit)
		if err := c.loseAll(m, -1); err != nil {
			log.Print(err)
		}
	}()
	return restore, nil
}
