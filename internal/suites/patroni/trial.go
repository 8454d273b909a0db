package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"regexp"
	"slices"
	"sync"
	"text/tabwriter"
	"time"

	"github.com/jackc/pgx/v5"
	"golang.org/x/sync/errgroup"

	"github.com/raftproxy/raftproxy/internal/testing/downtime"
)

const (
	stepLimit  = 3 * time.Minute        // for a step of Patroni or PostgreSQL
	serveLimit = 30 * time.Second       // until the clients can use a primary that Patroni has started
	writePause = 200 * time.Millisecond // between two writes of a client
)

// trial is a run of a scenario, on its own cluster. After a step has failed, the remaining steps do nothing. After a
// violation, they continue, so that the lost rows are counted.
type trial struct {
	*cluster
	ctx     context.Context
	binary  string // raftproxy
	clients []*client
	writing sync.WaitGroup

	// These are the roles at the start. If replication is synchronous, commits wait for standby, and not for spare.
	primary, standby, spare *machine

	discarded time.Time // the scenario deliberately discards the rows that were acknowledged before
	lossy     bool      // replication is asynchronous, and the first primary is cut off, so its last rows are lost
	failed    error     // the step that has failed
	found     []error   // violations
}

// result is the outcome of a trial.
type result struct {
	measured bool          // whether gap and lost are known
	gap      time.Duration // longest time in which no client could write
	errors   int           // number of clients that had an error
	lost     int           // number of acknowledged rows that are missing
	err      error
}

// runScenarios runs those scenarios that the flag selects, and prints their results.
func runScenarios(ctx context.Context, binary string, scenarios []scenario) error {
	pattern, err := regexp.Compile(*chosen)
	if err != nil {
		return err
	}
	selected := slices.DeleteFunc(slices.Clone(scenarios), func(s scenario) bool { return !pattern.MatchString(s.name) })
	if len(selected) == 0 {
		return errors.New("-scenarios matches no scenario")
	}

	results := make([]result, len(selected))
	var running errgroup.Group
	running.SetLimit(max(*parallel, 1))
	for i, s := range selected {
		s.subnet = i
		running.Go(func() error {
			results[i] = s.try(ctx, binary)
			return ctx.Err()
		})
	}
	err = running.Wait()

	table := tabwriter.NewWriter(os.Stdout, 0, 0, 2, ' ', 0)
	_, _ = fmt.Fprintln(table, "SCENARIO\tWITHOUT WRITES\tCLIENTS WITH ERRORS\tROWS LOST\tRESULT")
	for i, r := range results {
		figures := "-\t-\t-"
		verdict := "passed"
		if r.measured {
			figures = fmt.Sprintf("%.1f s\t%d\t%d", r.gap.Seconds(), r.errors, r.lost)
		}
		if r.err != nil {
			verdict = "FAILED"
			err = errors.Join(err, fmt.Errorf("%s: %w", selected[i].name, r.err))
		}
		_, _ = fmt.Fprintf(table, "%s\t%s\t%s\n", selected[i].name, figures, verdict)
	}
	return errors.Join(err, table.Flush())
}

// addClient starts a client that writes through a machine. parameters is appended to its URL.
func (t *trial) addClient(through *machine, parameters string) {
	one := newClient(len(t.clients), through)
	one.URL += parameters
	t.startClient(one)
}

// startClient lets a client write until the trial ends.
func (t *trial) startClient(one *client) {
	if t.unprepared {
		one.URL += unnamedStatements
	}
	one.Pause = writePause
	one.Retry = writePause
	one.patience = cmp.Or(t.patience, one.patience)
	t.clients = append(t.clients, one)
	t.writing.Go(func() { one.Run(t.ctx, one.write) })
}

func (t *trial) findRoles() (err error) {
	t.primary, err = t.withRole(t.ctx, "leader")
	if err != nil {
		return err
	}
	t.spare, err = t.withRole(t.ctx, "replica")
	if err != nil {
		return err
	}
	t.standby = slices.DeleteFunc(t.others(t.primary), func(m *machine) bool { return m == t.spare })[0]
	return nil
}

// lostRows returns the acknowledged rows that Patroni's leader does not have.
func (t *trial) lostRows() (lost []row, err error) {
	leader, err := t.withRole(t.ctx, "leader")
	if err != nil {
		return nil, err
	}

	ctx, cancel := context.WithTimeout(t.ctx, stepLimit)
	defer cancel()
	conn, err := pgx.Connect(ctx, leader.direct())
	if err != nil {
		return nil, err
	}
	defer func() { _ = conn.Close(ctx) }()

	for _, one := range t.clients {
		rows, err := one.missing(ctx, conn)
		if err != nil {
			return nil, err
		}
		lost = append(lost, rows...)
	}
	return slices.DeleteFunc(lost, func(r row) bool { return r.at.Before(t.discarded) }), nil
}

// do runs a step, unless an earlier one has failed.
func (t *trial) do(name string, step func() error) {
	if t.failed != nil {
		return
	}
	log.Printf("%s: %s", t.name, name)
	if err := errors.Join(step(), t.ctx.Err()); err != nil {
		t.failed = fmt.Errorf("%s: %w", name, err)
		log.Printf("%s: FAILED: %v", t.name, t.failed)
	}
}

// await is a step that waits until a condition returns no error.
func (t *trial) await(name string, limit time.Duration, condition func() error) {
	t.do("wait until "+name, func() error {
		for end := time.Now().Add(limit); ; downtime.Sleep(t.ctx, 500*time.Millisecond) {
			if err := condition(); err == nil || t.ctx.Err() != nil || time.Now().After(end) {
				return err
			}
		}
	})
}

func (t *trial) violate(format string, args ...any) {
	err := fmt.Errorf(format, args...)
	if t.haproxy { // it is only measured
		log.Printf("%s: with raftproxy, this would be a violation: %v", t.name, err)
		return
	}
	t.found = append(t.found, err)
	log.Printf("%s: VIOLATION: %v", t.name, err)
}

// observe lets the clients work for some time, so that a wrong decision has time to show.
func (t *trial) observe(d time.Duration) {
	t.do(fmt.Sprintf("observe the clients for %v", d.Round(time.Second)), func() error {
		downtime.Sleep(t.ctx, d)
		return nil
	})
}

// awaitResponse waits until the node of a client accepts or refuses it, which shows that the node is running.
func (t *trial) awaitResponse(one *client) {
	since := time.Now()
	t.await("the node responds", stepLimit, func() error {
		const sqlstateLength = 5
		if slices.ContainsFunc(one.Since(since), func(c downtime.Call) bool {
			return c.Error == "" || len(c.Error) == sqlstateLength
		}) {
			return nil
		}
		return errors.New("its client gets no response")
	})
}

// expectServed waits until a server has acknowledged a new row of each client.
func (t *trial) expectServed(server *machine, clients []*client) {
	since := time.Now()
	t.await(fmt.Sprintf("%v has the clients", server), serveLimit, func() error {
		for _, one := range clients {
			if len(one.rowsFrom(server, since)) == 0 {
				return fmt.Errorf("the client of %v cannot write to it", one.through)
			}
		}
		return nil
	})
}

// expectKept checks that the clients still write to the first primary, and have had no error since the given time.
func (t *trial) expectKept(since time.Time, clients []*client) {
	t.expectServed(t.primary, clients)
	t.do("check that no client had an error", func() error {
		for _, one := range clients {
			calls := one.Since(since)
			if i := slices.IndexFunc(calls, func(c downtime.Call) bool { return c.Error != "" }); i >= 0 {
				t.violate("the client of %v lost the primary at %s: %s",
					one.through, calls[i].Ended.Format(time.TimeOnly), calls[i].Error)
			}
		}
		return nil
	})
}

// expectClosed checks that a server has acknowledged no row of a client since the given time, although it accepts
// writes.
func (t *trial) expectClosed(server *machine, since time.Time) {
	t.awaitWritable(server)
	t.do(fmt.Sprintf("check that %v had no clients", server), func() error {
		var rows []row
		for _, one := range t.clients {
			rows = append(rows, one.rowsFrom(server, since)...)
		}
		if len(rows) > 0 {
			t.violate("%v had to be closed from %s, but acknowledged %d rows, such as %v",
				server, since.Format(time.TimeOnly), len(rows), rows[0])
		}
		return nil
	})
}

// clientsExcept returns the clients of the other machines.
func (t *trial) clientsExcept(m *machine) []*client {
	return slices.DeleteFunc(slices.Clone(t.clients), func(one *client) bool { return one.through == m })
}
