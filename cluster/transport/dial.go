package transport

import (
	"context"
	"net"
	"time"
)

const (
	// dialInterval is the time after which an unanswered attempt to connect is repeated. The kernel would wait a second.
	dialInterval = 500 * time.Millisecond
	// dialLimit is the longest round trip at which members can connect. The handshake takes two round trips.
	dialLimit = answerLimit / 2
)

// connect opens a connection within limit. It begins another attempt after each dialInterval, in case a packet was
// lost. Earlier attempts continue, in case the address is far away. The first result counts.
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
