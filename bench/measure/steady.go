package main

import (
	"cmp"
	"context"
	"encoding/base64"
	"errors"
	"flag"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/raftproxy/raftproxy/internal/testing/downtime"
)

const (
	sessionBytes = 300
	pageBytes    = 50_000
	sessionTTL   = 14 * 24 * time.Hour

	clientsPerLoad = 16
	siteClients    = 3 * clientsPerLoad // for reads, writes and pages
)

var steadyOptions struct {
	only                      string
	sessions, quotaMiB, pages int
	least, most               time.Duration
}

func steadyFlags(flags *flag.FlagSet) {
	o := &steadyOptions
	flags.StringVar(&o.only, "only", "", "measure only raftproxy or redis")
	flags.IntVar(&o.sessions, "sessions", 200_000, "number of sessions")
	flags.IntVar(&o.quotaMiB, "quota", 256, "the quota in MiB")
	flags.IntVar(&o.pages, "pages", 100, "new cached pages per second")
	flags.DurationVar(&o.least, "time", time.Minute, "minimum length of a run")
	flags.DurationVar(&o.most, "limit", 15*time.Minute, "fail if a run lacks a move or a snapshot after this time")
}

// steady sends a web site's requests to full stores at fixed rates. Each run has new servers.
func steady(ctx context.Context, t *trial) error {
	o := &steadyOptions
	starts := map[string]func(context.Context, *trial) (fullStore, error){
		"raftproxy": startFullTable, "redis": startFullRedis,
	}
	names := []string{"raftproxy", "redis"}
	if o.only != "" {
		names = []string{o.only}
	}
	if starts[names[0]] == nil || min(o.sessions, o.quotaMiB, o.pages) < 1 {
		return errors.New("-only must be raftproxy or redis, and -sessions, -quota and -pages must be positive")
	}

	runs := map[string][]figures{}
	for round := range t.rounds {
		for _, name := range names {
			var result figures
			store, err := starts[name](ctx, t)
			if err == nil {
				result, err = runSite(ctx, store)
			}
			log.Printf("%s, round %d: %v", name, round+1, result)
			if err := errors.Join(err, t.cleanUp()); err != nil {
				return fmt.Errorf("%s: %w", name, err)
			}
			runs[name] = append(runs[name], result)
		}
	}

	for _, name := range names {
		t.row("%s\tMEDIAN\tRUNS", name)
		for i, f := range runs[name][0] {
			var values []float64
			for _, run := range runs[name] {
				values = append(values, run[i].value)
			}
			t.row("  %s\t%.1f\t%.1f", f.name, slices.Sorted(slices.Values(values))[len(values)/2], values)
		}
	}
	return nil
}

type figure struct {
	name  string
	value float64
}

func (f figure) String() string { return fmt.Sprintf("%s: %.1f;", f.name, f.value) }

type figures []figure

func (f *figures) add(name string, value float64) { *f = append(*f, figure{name, value}) }

var noise = sync.OnceValue(func() string {
	random := make([]byte, 16<<20)
	_, _ = rand.NewChaCha8([32]byte{}).Read(random)
	return base64.StdEncoding.EncodeToString(random)
})

func randomText(size int) string { return noise()[rand.N(len(noise())-size):][:size] }

func sessionKey(i int) string { return fmt.Sprintf("session/%s%010d", noise()[i%(1<<24):][:33], i) }

func storePage(ctx context.Context, s fullStore, client int) error {
	return s.set(ctx, client, pageBytes, time.Hour, fmt.Sprintf("cache/%043d", rand.Uint64()))
}

// fillStore creates the sessions, and then enough pages to begin the eviction.
func fillStore(ctx context.Context, s fullStore) error {
	const clients, batch = 4, 500
	o := &steadyOptions
	var filling errgroup.Group
	for client := range clients {
		filling.Go(func() error {
			for first := client * batch; first < o.sessions; first += clients * batch {
				var keys []string
				for i := first; i < min(first+batch, o.sessions); i++ {
					keys = append(keys, sessionKey(i))
				}
				if err := insist(func() error { return s.set(ctx, client, sessionBytes, sessionTTL, keys...) }); err != nil {
					return err
				}
			}
			return nil
		})
	}
	err := filling.Wait()

	for left := o.quotaMiB<<20*65/100 - o.sessions*sessionBytes; left > 0 && err == nil; left -= pageBytes {
		err = insist(func() error { return storePage(ctx, s, 0) })
	}
	return err
}

// insist repeats a call that fails, since filling a store at full speed may overload it.
func insist(call func() error) (err error) {
	for range 5 {
		err = call()
		if err == nil {
			break
		}
		log.Print("while filling: ", err)
		time.Sleep(time.Second)
	}
	return err
}

// fixedLoad is one kind of call at a fixed rate.
type fixedLoad struct {
	name          string
	rate, clients int
	call          func(client int) error

	mu       sync.Mutex
	times    []time.Duration
	failed   int
	firstErr error
}

// longestBacklog is the delay after which a call fails unsent. Otherwise an overloaded run would last for minutes more.
const longestBacklog = 30 * time.Second

var errOverloaded = errors.New("the store cannot keep up with the rate")

// offer makes calls until ctx ends. A call's time counts from the moment at which it was due, so a pause also delays
// the calls behind it.
func (l *fixedLoad) offer(ctx context.Context) {
	due := make(chan time.Time, l.rate*int(steadyOptions.most.Seconds()))
	var clients sync.WaitGroup
	for client := range l.clients {
		clients.Go(func() {
			for at := range due {
				err := errOverloaded
				if time.Since(at) < longestBacklog {
					err = l.call(client)
				}
				l.mu.Lock()
				l.times = append(l.times, time.Since(at))
				if err != nil {
					l.failed++
					l.firstErr = cmp.Or(l.firstErr, err)
				}
				l.mu.Unlock()
			}
		})
	}
	for at := time.Now(); ctx.Err() == nil; at = at.Add(time.Second / time.Duration(l.rate)) {
		time.Sleep(time.Until(at))
		due <- at
	}
	close(due)
	clients.Wait()
}

// siteLoads returns the calls of a site, and of a neighbour that syncs wal as PostgreSQL does for a commit.
func siteLoads(ctx context.Context, s fullStore, wal *os.File) []*fixedLoad {
	session := func() string { return sessionKey(rand.N(steadyOptions.sessions)) }
	return []*fixedLoad{
		{name: "session reads", rate: 500, clients: clientsPerLoad, call: func(client int) error {
			return s.get(ctx, client, session())
		}},
		{name: "session writes", rate: 100, clients: clientsPerLoad, call: func(client int) error {
			return s.set(ctx, clientsPerLoad+client, sessionBytes, sessionTTL, session())
		}},
		{name: "page writes", rate: steadyOptions.pages, clients: 4, call: func(client int) error {
			return storePage(ctx, s, 2*clientsPerLoad+client)
		}},
		{name: "neighbour's syncs", rate: 50, clients: 1, call: func(int) error {
			_, err := wal.WriteAt([]byte(randomText(8192)), 0)
			return err
		}},
	}
}

// runSite fills a store, and measures one run.
func runSite(ctx context.Context, s fullStore) (result figures, err error) {
	wal, err := openSynced()
	if err != nil {
		return nil, err
	}
	defer func() { _ = wal.Close() }()
	if err := fillStore(ctx, s); err != nil {
		return nil, fmt.Errorf("filling: %w", err)
	}
	time.Sleep(aftermath)
	if err := s.begin(ctx); err != nil {
		return nil, err
	}

	loads := siteLoads(ctx, s, wal)
	offering, stop := context.WithCancel(ctx)
	var running sync.WaitGroup
	for _, l := range loads {
		running.Go(func() { l.offer(offering) })
	}
	costs, err := watchStore(ctx, s)
	stop()
	running.Wait()
	if err != nil {
		return nil, err
	}

	failed := 0
	for _, l := range loads {
		result.add(l.name+", p99, ms", downtime.Percentile(l.times, 99).Seconds()*1000)
		result.add(l.name+", maximum, ms", slices.Max(l.times).Seconds()*1000)
		failed += l.failed
		if l.failed > 0 {
			log.Printf("%d %s have failed, the first with: %v", l.failed, l.name, l.firstErr)
		}
	}
	result.add("failed calls", float64(failed))
	result = slices.Concat(result, s.end(ctx), costs)

	restarting, cancel := context.WithTimeout(ctx, steadyOptions.most)
	defer cancel()
	began := time.Now()
	err = s.restart(restarting)
	result.add("restart after kill -9, s", time.Since(began).Seconds())
	return result, err
}
