package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"math/rand/v2"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/raftproxy/raftproxy/bench/outage"
)

// shortTTL makes failovers as fast as Patroni allows, so that more of them happen.
var shortTTL = timing{TTL: 20, LoopWait: 3, RetryTimeout: 5}

// maxFault is the longest duration of a fault. It exceeds the TTL.
const maxFault = 40 * time.Second

// fault is a kind of fault. It lasts for the given time, if it does not end by itself.
type fault struct {
	name   string
	inject func(ctx context.Context, c *cluster, m *machine, d time.Duration) error
}

var faults = []fault{
	{"kill PostgreSQL", func(_ context.Context, _ *cluster, m *machine, _ time.Duration) error {
		m.signalPostgres(syscall.SIGKILL)
		return nil
	}},
	{"kill Patroni", endService("patroni", syscall.SIGKILL)},
	{"kill raftproxy", endService("raftproxy", syscall.SIGKILL)},
	{"stop Patroni", endService("patroni", syscall.SIGTERM)},
	{"stop raftproxy", endService("raftproxy", syscall.SIGTERM)},
	{"kill PostgreSQL and Patroni", func(ctx context.Context, _ *cluster, m *machine, d time.Duration) error {
		defer m.killDatabase()()
		outage.Sleep(ctx, d)
		return nil
	}},
	{"cut the power", func(ctx context.Context, _ *cluster, m *machine, d time.Duration) error {
		m.reset(ctx, d)
		return nil
	}},
	{"suspend PostgreSQL", suspend((*machine).signalPostgres)},
	{"suspend Patroni", suspend(func(m *machine, sig syscall.Signal) { m.services["patroni"].signal(sig) })},
	{"suspend raftproxy", suspend(func(m *machine, sig syscall.Signal) { m.services["raftproxy"].signal(sig) })},
	{"suspend everything", suspend((*machine).signalAll)},
	{"isolate", func(ctx context.Context, c *cluster, m *machine, d time.Duration) error {
		return c.disconnect(ctx, d, func(from, to *machine) bool { return from == m || to == m })
	}},
	{"lose sent packets", func(ctx context.Context, c *cluster, m *machine, d time.Duration) error {
		return c.disconnect(ctx, d, func(from, _ *machine) bool { return from == m })
	}},
	{"lose received packets", func(ctx context.Context, c *cluster, m *machine, d time.Duration) error {
		return c.disconnect(ctx, d, func(_, to *machine) bool { return to == m })
	}},
	{"disconnect the other two", func(ctx context.Context, c *cluster, m *machine, d time.Duration) error {
		return c.disconnect(ctx, d, func(from, to *machine) bool { return from != m && to != m })
	}},
	{"disconnect all machines", func(ctx context.Context, c *cluster, _ *machine, d time.Duration) error {
		return c.disconnect(ctx, d, func(_, _ *machine) bool { return true })
	}},
	{"switch over", func(ctx context.Context, c *cluster, _ *machine, _ time.Duration) error {
		return c.switchOver(ctx)
	}},
}

// endService returns a fault that ends a service and starts it again later.
func endService(name string, sig syscall.Signal) func(context.Context, *cluster, *machine, time.Duration) error {
	return func(ctx context.Context, _ *cluster, m *machine, d time.Duration) error {
		m.services[name].hold()
		defer m.services[name].release()
		m.services[name].signal(sig)
		outage.Sleep(ctx, d)
		return nil
	}
}

// suspend returns a fault that suspends processes and continues them later.
func suspend(signal func(*machine, syscall.Signal)) func(context.Context, *cluster, *machine, time.Duration) error {
	return func(ctx context.Context, _ *cluster, m *machine, d time.Duration) error {
		signal(m, syscall.SIGSTOP)
		outage.Sleep(ctx, d)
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
	outage.Sleep(ctx, d)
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

// test is a run of faults.
type test struct {
	*cluster
	faults  []fault
	reigns  reigns
	clients []*client
	writers []*outage.Client // the same clients, for package outage
	random  *rand.Rand
	found   []string // violations
}

// testFaults runs the scenarios, and then injects random faults.
func testFaults(ctx context.Context, binary string) error {
	log.Printf("seed %d, files in %s", *seed, *dir)
	pattern, err := regexp.Compile(*only)
	if err != nil {
		return err
	}
	selected := slices.DeleteFunc(slices.Clone(faults), func(f fault) bool { return !pattern.MatchString(f.name) })
	if len(selected) == 0 {
		return errors.New("-only matches no fault")
	}
	if err := runScenarios(ctx, binary, scenarios); err != nil || *duration == 0 {
		return err
	}
	return injectFaults(ctx, binary, selected)
}

// injectFaults injects random faults until the time is up or ctx is done. In both cases, it waits until the cluster has
// recovered, and checks the table.
func injectFaults(ctx context.Context, binary string, selected []fault) error {
	running, stop := context.WithCancel(context.WithoutCancel(ctx))
	c, err := startCluster(running, binary, options{
		name:        "faults",
		synchronous: true,
		watchdog:    *watched,
		timing:      shortTTL,
	})
	if err != nil {
		stop()
		return err
	}
	t := &test{
		cluster: c,
		faults:  selected,
		random:  rand.New(rand.NewPCG(*seed, 0)),
		reigns:  reigns{reported: make(map[[2]*reign]bool)},
	}
	defer c.close()
	var working sync.WaitGroup
	defer working.Wait()
	defer stop()
	for _, m := range c.machines {
		working.Go(func() { t.reigns.probe(running, m) })
		for range 2 {
			one := newClient(len(t.clients), m)
			t.clients, t.writers = append(t.clients, one), append(t.writers, one.Client)
			working.Go(func() { one.Run(running, one.write) })
		}
	}
	count := make(map[string]int)
	var gaps []time.Duration
	err = t.awaitRecovery(running, t.clients)
	for end := time.Now().Add(*duration); err == nil && time.Now().Before(end) && ctx.Err() == nil; {
		began := time.Now()
		err = t.round(ctx, count)
		if err != nil {
			break
		}
		ended := time.Now()
		err = t.awaitRecovery(running, t.clients)
		if err != nil {
			break
		}
		gaps = append(gaps, outage.Longest(t.writers, began))
		log.Printf("recovered %.1fs after the end of the faults; longest time without a write: %.1fs",
			time.Since(ended).Seconds(), gaps[len(gaps)-1].Seconds())
		err = t.check(running, false)
	}
	err = errors.Join(err, t.check(running, true))
	t.summarize(count, gaps)
	if len(t.found) > 0 {
		err = errors.Join(errors.New(strings.Join(t.found, "\n")), err)
	}
	return err
}

// round injects one or two faults at the same time, and waits until they have ended.
func (t *test) round(ctx context.Context, count map[string]int) error {
	outage.Sleep(ctx, time.Duration(t.random.Int64N(int64(5*time.Second))))
	primary, _ := t.withRole(ctx, "leader")
	var injected sync.WaitGroup
	failures := make(chan error, 2)
	for range 1 + t.random.IntN(10)/7 {
		f := t.faults[t.random.IntN(len(t.faults))]
		m := t.machines[t.random.IntN(len(t.machines))]
		if primary != nil && t.random.IntN(2) == 0 {
			m = primary
		}
		after := time.Duration(t.random.Int64N(int64(5 * time.Second)))
		d := time.Duration(t.random.Int64N(int64(maxFault)))
		count[f.name]++
		injected.Go(func() {
			outage.Sleep(ctx, after)
			role := ""
			if m == primary {
				role = " (primary)"
			}
			log.Printf("%v%s: %s, %.1fs", m, role, f.name, d.Seconds())
			if err := f.inject(ctx, t.cluster, m, d); err != nil {
				failures <- fmt.Errorf("%s: %w", f.name, err)
			}
		})
	}
	injected.Wait()
	close(failures)
	for err := range failures {
		if !strings.HasPrefix(err.Error(), "switch over") {
			return err
		}
		log.Print(err) // Patroni refuses it if another fault has removed the standby
	}
	return nil
}

// check looks for two primaries and for lost rows, and logs the new ones.
func (t *test) check(ctx context.Context, all bool) error {
	found := t.reigns.overlaps()
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	conn, err := pgx.Connect(ctx, t.machines[0].proxied())
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close(ctx) }()
	for _, one := range t.clients {
		lost, err := one.missing(ctx, conn, all)
		if err != nil {
			return err
		}
		for _, r := range lost {
			found = append(found, "lost: "+r.String())
		}
	}
	for _, violation := range found {
		if !slices.Contains(t.found, violation) { // the last check repeats all
			t.found = append(t.found, violation)
			log.Print("VIOLATION: ", violation)
		}
	}
	return nil
}

func (t *test) summarize(count map[string]int, gaps []time.Duration) {
	acked, synced, failed := 0, 0, 0
	for _, n := range outage.Errors(t.writers) {
		failed += n
	}
	for _, one := range t.clients {
		one.mu.Lock()
		acked += len(one.acked)
		for _, r := range one.acked {
			if r.synced {
				synced++
			}
		}
		one.mu.Unlock()
	}
	total := 0
	for _, f := range t.faults {
		fmt.Printf("%5d  %s\n", count[f.name], f.name)
		total += count[f.name]
	}
	fmt.Printf("%5d  faults, with %d promotions\n", total, t.reigns.promotions())
	fmt.Printf("%d rows were acknowledged, %d of them by a standby, too; %d errors\n", acked, synced, failed)
	fmt.Printf("%d writes directly to the servers succeeded\n", t.reigns.probes)
	if len(gaps) > 0 {
		fmt.Printf("longest time without a write through any node: median %.1fs, worst %.1fs\n",
			outage.Percentile(gaps, 50).Seconds(), outage.Percentile(gaps, 100).Seconds())
	}
	fmt.Printf("%d violations\n", len(t.found))
}
