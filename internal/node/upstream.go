package node

import (
	"context"
	"sync"
	"time"
)

const (
	probeLimit   = 2 * time.Second        // timeout of a probe
	probeFresh   = time.Second            // maximum age of a result that known reuses
	probeRecent  = 30 * time.Second       // maximum age of a failure that known reuses if the next probe is late
	probeInstant = 100 * time.Millisecond // a probe that takes longer is late
)

// upstreamCheck runs a check of PostgreSQL, such as whether it accepts clients. It probes PostgreSQL only on demand,
// and concurrent callers share one probe, because PostgreSQL logs every probe if log_connections is on.
type upstreamCheck struct {
	probe func(ctx context.Context) error // respects the deadline of ctx

	mu      sync.Mutex
	running *upstreamProbe // nil if there is none
	last    *upstreamProbe // the last probe that has ended; nil if there is none
}

type upstreamProbe struct {
	done  chan struct{} // closed when the fields below are set
	err   error
	ended time.Time
}

// now probes PostgreSQL, and returns the result within probeLimit.
func (c *upstreamCheck) now() error {
	p, _ := c.start()
	<-p.done
	return p.err
}

// known is like now, but may return the result of a recent probe. It is used for the status and the metrics, whose
// other values should not be delayed by an unresponsive PostgreSQL server. So only the first call waits until the probe
// of such a server fails. The following calls wait for at most probeInstant, and then return the previous failure.
func (c *upstreamCheck) known() error {
	c.mu.Lock()
	last := c.last
	c.mu.Unlock()

	if last != nil && time.Since(last.ended) < probeFresh {
		return last.err
	}

	p, last := c.start()
	if last == nil || last.err == nil || time.Since(last.ended) > probeRecent {
		<-p.done
		return p.err
	}

	select {
	case <-p.done:
		return p.err
	case <-time.After(probeInstant):
		return last.err
	}
}

// start starts a probe unless one is already running. It returns the running probe and the most recently finished
// probe.
func (c *upstreamCheck) start() (running, last *upstreamProbe) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.running == nil {
		c.running = &upstreamProbe{done: make(chan struct{})}
		go c.run(c.running)
	}
	return c.running, c.last
}

func (c *upstreamCheck) run(p *upstreamProbe) {
	ctx, cancel := context.WithTimeout(context.Background(), probeLimit)
	defer cancel()
	p.err = c.probe(ctx)
	p.ended = time.Now()

	c.mu.Lock()
	c.running = nil
	c.last = p
	c.mu.Unlock()
	close(p.done)
}
