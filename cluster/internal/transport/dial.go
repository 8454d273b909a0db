package transport

import (
	"context"
	"net"
	"time"
)

const (
	// dialInterval is how long connect waits for a connection attempt before it starts another one. The kernel would wait
	// a full second before it retransmits the SYN.
	dialInterval = 500 * time.Millisecond
	// dialLimit is the timeout for connecting, and thus the longest round-trip time at which members can still connect. It
	// is half of answerLimit, because the handshake takes two round trips.
	dialLimit = answerLimit / 2
)

// connect opens a connection to address, with limit as the timeout. It starts another attempt every dialInterval, in
// case a packet was lost. Earlier attempts keep running, in case the round-trip time is just long. connect returns the
// result of the attempt that finishes first.
func (t *Transport) connect(ctx context.Context, address string, limit time.Duration) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()

	type result struct {
		conn net.Conn
		err  error
	}
	first := make(chan result)
	done := make(chan struct{})
	defer close(done)

	attempt := func() {
		conn, err := t.cfg.network().Dial(ctx, address)
		select {
		case first <- result{conn, err}:
		case <-done:
			if err == nil {
				_ = conn.Close()
			}
		}
	}

	for left := limit; ; left -= dialInterval {
		if left > 0 {
			go attempt()
		}
		select {
		case r := <-first:
			return r.conn, r.err
		case <-time.After(dialInterval):
		}
	}
}
