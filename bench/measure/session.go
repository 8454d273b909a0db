package main

import (
	"context"
	"flag"
	"fmt"
	"math/rand/v2"
	"net"
	"sync"
	"time"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/testing/downtime"
)

func sessionFlags(flags *flag.FlagSet) {
	flags.DurationVar(&roundTrip, "round-trip", 0, "added round trip between the application and its node")
}

// busySession sends requests with one cookie to Express, at doubling rates, until they queue. Each request loads the
// session, works for up to 200 ms, and saves it.
func busySession(ctx context.Context, t *trial) error {
	g, err := t.start(ctx, group.Options{Nodes: 3, OneServer: true})
	if err != nil {
		return err
	}
	leader, err := g.Leader(ctx)
	if err != nil {
		return err
	}
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return err
	}
	t.cleanups = append(t.cleanups, l.Close)
	go relay(l, g.After(leader).Listen)

	app, err := t.express()
	if err != nil {
		return err
	}
	s, err := t.startSite(app, engine{name: "raftproxy", url: pgtest.URL(l.Addr().String(), pgtest.DefaultPassword)}, 1)
	if err != nil {
		return err
	}

	t.row("REQUESTS PER SECOND\tMEDIAN WAIT\tP99\tFAILED")
	for rate := 25; ; rate *= 2 {
		waits, failed := s.visitAtRate(rate)
		t.row("%d\t%s\t%d of %d", rate, percentiles(waits, 50, 99), failed, len(waits))
		if failed > 0 || downtime.Percentile(waits, 50) > time.Second {
			return nil
		}
	}
}

// visitAtRate changes the first session for ten seconds. It returns the time of each request without its work.
func (s *site) visitAtRate(rate int) (waits []time.Duration, failed int) {
	var mu sync.Mutex
	var requests sync.WaitGroup
	began := time.Now()
	for i := range 10 * rate {
		due := began.Add(time.Duration(i) * time.Second / time.Duration(rate))
		time.Sleep(time.Until(due))
		requests.Go(func() {
			work := time.Duration(rand.N(200)) * time.Millisecond
			_, err := s.get(fmt.Sprint("/slow-write?ms=", work.Milliseconds()), s.cookies[0], oneAddress)
			mu.Lock()
			defer mu.Unlock()
			waits = append(waits, time.Since(due)-work)
			if err != nil {
				failed++
			}
		})
	}
	requests.Wait()
	return waits, failed
}
