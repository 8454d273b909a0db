package main

import (
	"context"
	"errors"
	"net/http"
	"syscall"
	"time"

	"github.com/raftproxy/raftproxy/internal/testing/downtime"
)

// shortTTL makes failovers as fast as Patroni allows, so that more of them happen.
var shortTTL = timing{TTL: 20, LoopWait: 3, RetryTimeout: 5}

// maxFault is the longest duration of a fault. It exceeds the TTL.
const maxFault = 40 * time.Second

// fault is a kind of fault. It lasts for the given time, if it does not end by itself.
type fault struct {
	name   string
	hits   parts
	inject func(ctx context.Context, c *cluster, m *machine, d time.Duration) error
}

const lostCommits = "lose the commits that wait for a standby"

var faults = []fault{
	{"kill PostgreSQL", database, func(_ context.Context, _ *cluster, m *machine, _ time.Duration) error {
		m.signalPostgres(syscall.SIGKILL)
		return nil
	}},
	{"kill Patroni", database, endService("patroni", syscall.SIGKILL)},
	{"kill raftproxy", node, endService("raftproxy", syscall.SIGKILL)},
	{"kill PgBouncer", pooler, endService("pgbouncer", syscall.SIGKILL)},
	{"stop Patroni", database, endService("patroni", syscall.SIGTERM)},
	{"stop raftproxy", node, endService("raftproxy", syscall.SIGTERM)},
	{"kill PostgreSQL and Patroni", database, func(ctx context.Context, _ *cluster, m *machine, d time.Duration) error {
		defer m.killDatabase()()
		downtime.Sleep(ctx, d)
		return nil
	}},
	{"cut the power", node | database, func(ctx context.Context, _ *cluster, m *machine, d time.Duration) error {
		m.reset(ctx, d)
		return nil
	}},
	{"suspend PostgreSQL", database, suspend((*machine).signalPostgres)},
	{"suspend Patroni", database, suspend(func(m *machine, sig syscall.Signal) { m.services["patroni"].signal(sig) })},
	{"suspend raftproxy", node, suspend(func(m *machine, sig syscall.Signal) { m.services["raftproxy"].signal(sig) })},
	{"suspend everything", node | database, suspend((*machine).signalAll)},
	{"isolate", node | database, losePackets(func(m, from, to *machine) bool { return from == m || to == m })},
	{"lose sent packets", node | database, losePackets(func(m, from, _ *machine) bool { return from == m })},
	{"lose received packets", node | database, losePackets(func(m, _, to *machine) bool { return to == m })},
	{"disconnect the other two", others, losePackets(func(m, from, to *machine) bool { return from != m && to != m })},
	{"disconnect all machines", others, losePackets(func(_, _, _ *machine) bool { return true })},
	{lostCommits, others, loseCommits},
}

// losePackets returns a fault of a machine m that loses the packets between the selected machines.
func losePackets(
	selected func(m, from, to *machine) bool,
) func(context.Context, *cluster, *machine, time.Duration) error {
	return func(ctx context.Context, c *cluster, m *machine, d time.Duration) error {
		return c.disconnect(ctx, d, func(from, to *machine) bool { return selected(m, from, to) })
	}
}

// loseCommits keeps the primary's WAL from the standbys, and kills its Patroni, until a standby must have been
// promoted. All nodes stay connected, so they could publish the writes of the commits that the failover loses.
func loseCommits(ctx context.Context, c *cluster, _ *machine, _ time.Duration) (err error) {
	primary, err := c.withRole(ctx, "leader")
	if err != nil {
		return nil // another fault has been faster
	}

	for _, standby := range c.others(primary) {
		err = errors.Join(err, primary.replicate(standby, false))
		defer func() { err = errors.Join(err, primary.replicate(standby, true)) }()
	}

	failover := time.Duration(c.TTL+2*c.LoopWait) * time.Second
	return errors.Join(err, endService("patroni", syscall.SIGKILL)(ctx, c, primary, failover))
}

// endService returns a fault that ends a service and starts it again later.
func endService(name string, sig syscall.Signal) func(context.Context, *cluster, *machine, time.Duration) error {
	return func(ctx context.Context, _ *cluster, m *machine, d time.Duration) error {
		m.services[name].hold()
		defer m.services[name].release()
		m.services[name].signal(sig)
		downtime.Sleep(ctx, d)
		return nil
	}
}

// suspend returns a fault that suspends processes and continues them later.
func suspend(signal func(*machine, syscall.Signal)) func(context.Context, *cluster, *machine, time.Duration) error {
	return func(ctx context.Context, _ *cluster, m *machine, d time.Duration) error {
		signal(m, syscall.SIGSTOP)
		downtime.Sleep(ctx, d)
		signal(m, syscall.SIGCONT)
		return nil
	}
}

// disconnect loses the packets between the selected machines for the given time.
func (c *cluster) disconnect(ctx context.Context, d time.Duration, selected func(from, to *machine) bool) (err error) {
	for _, from := range c.machines {
		for _, to := range c.others(from) {
			if selected(from, to) {
				err = errors.Join(err, c.lose(from, to, 1))
				defer func() { err = errors.Join(err, c.lose(from, to, -1)) }()
			}
		}
	}
	downtime.Sleep(ctx, d)
	return err
}

// lose adds a fault that loses the packets between two machines, or removes it.
func (c *cluster) lose(from, to *machine, change int) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	link := [2]*machine{from, to}
	c.lost[link] += change
	return from.reach(to, c.lost[link] == 0)
}

// loseAll adds a fault that loses all packets between a machine and the others, or removes it.
func (c *cluster) loseAll(m *machine, change int) (err error) {
	for _, other := range c.others(m) {
		err = errors.Join(err, c.lose(m, other, change), c.lose(other, m, change))
	}
	return err
}

// switchOver makes the synchronous standby the primary.
func (c *cluster) switchOver(ctx context.Context) error {
	leader, err := c.withRole(ctx, "leader")
	if err != nil {
		return err
	}
	standby, err := c.withRole(ctx, "sync_standby")
	if err != nil {
		return err
	}
	return leader.call(ctx, http.MethodPost, "/switchover",
		map[string]string{"leader": leader.String(), "candidate": standby.String()}, nil)
}
