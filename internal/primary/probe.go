package primary

import (
	"context"
	"errors"
	"net"
	"time"

	"github.com/jackc/pgx/v5/pgconn"
)

const (
	// loginInterval is the time after which a connection is replaced. DROP DATABASE waits 5 s for connections to end.
	loginInterval = 3 * time.Second
	// loginWait is how long a query waits for the login that replaces its connection.
	loginWait = 100 * time.Millisecond
	// refusedInterval is the longest pause between two logins that are likely to fail, since the server logs each one.
	refusedInterval = 10 * time.Second
	// yieldTime is how long a command such as DROP DATABASE may block logins before the server counts as unreachable.
	yieldTime = time.Minute
)

// probe measures one server. It keeps a connection open, so that it notices a crash immediately. It replaces this
// connection regularly, because a smart shutdown and DROP DATABASE wait for it, and because a host name may lead to
// another machine by now. If the new login fails for another reason, such as load, the old connection remains in use.
type probe struct {
	ctx      context.Context
	address  string
	password string
	dial     Dial
	resolver resolver // only used by the running login
	patroni  patroni

	conn *pgconn.PgConn // or nil
	ip   string         // of the last connection that the server has answered

	pending   chan login    // nil if no login is running
	nextLogin time.Time     // earliest time of the next login
	backoff   time.Duration // current pause between two logins that are likely to fail
	err       error         // of the last login, or of the query that has ended the connection
	yielded   time.Time     // when the connection was closed for a command such as DROP DATABASE, or zero
}

// login is the result of a login.
type login struct {
	conn *pgconn.PgConn
	ip   string
	err  error
}

// newProbe returns a probe for server i, which works until ctx ends.
func newProbe(ctx context.Context, c *Config, i int) *probe {
	lookup := c.Lookup
	if lookup == nil {
		lookup = net.DefaultResolver.LookupHost
	}
	p := &probe{ctx: ctx, address: c.Servers[i], password: c.Password, dial: c.Dial, resolver: resolver{ctx: ctx, lookup: lookup}}
	p.patroni = patroni{ctx: ctx, config: c.Patroni, resolver: &resolver{ctx: ctx, lookup: lookup}}
	if len(c.Patroni.APIs) > 0 {
		p.patroni.api = c.Patroni.APIs[i]
	}
	return p
}

// measure queries the server and its Patroni.
func (p *probe) measure() Server {
	began := time.Now()
	s, err := p.query()
	if err != nil {
		s = Server{State: Silent}
	}
	s.Address, s.IP, s.At = p.address, p.ip, began
	if p.err != nil && (err != nil || !ownLimit(p.err)) {
		s.Failure, s.Reason = failureOf(p.err), reasonFor(p.err)
	}
	if timedOut(p.err) && time.Since(p.yielded) < yieldTime {
		s.Failure, s.Reason = Busy, "waits for a command that has locked the database postgres"
	}
	p.patroni.consult(&s)
	return s
}

// query returns the state of the server. If a connection has ended, only a new login shows whether the server is down.
func (p *probe) query() (s Server, err error) {
	for {
		fresh := p.logIn()
		if p.conn == nil {
			return s, p.err
		}
		if s, err = queryState(p.ctx, p.conn); err == nil {
			if fresh && p.patroni.needsIdentity() {
				p.patroni.identity, _ = queryIdentity(p.ctx, p.conn) // after an error, the address must suffice
			}
			if fresh {
				p.backoff = 0
			}
			return s, nil
		}
		p.disconnect()
		if fresh || timedOut(err) || failureOf(err) == QueryFails {
			p.fail(err)
			return s, err
		}
	}
}

// logIn opens the connection, or replaces it if that is due. It reports whether the connection is new.
func (p *probe) logIn() (fresh bool) {
	wait := time.Duration(0)
	if p.pending == nil {
		if time.Now().Before(p.nextLogin) {
			return false
		}
		p.startLogin()
		wait = loginWait
	}
	if p.conn == nil {
		wait = 2 * serverTimeout // the login has its own timeout
	}
	waiting, cancel := context.WithTimeout(p.ctx, wait)
	defer cancel()
	l, done := receive(p.pending, waiting.Done())
	switch {
	case done && l.err == nil:
		p.disconnect()
		p.pending, p.conn, p.ip, p.err, p.yielded = nil, l.conn, l.ip, nil, time.Time{}
		p.nextLogin = time.Now().Add(loginInterval)
		return true
	case done:
		p.pending = nil
		if p.conn != nil && failureOf(l.err) == Closed {
			p.disconnect()
		}
		if p.conn == nil && failureOf(l.err) >= Busy {
			p.ip = l.ip
		}
		p.fail(l.err)
	case p.conn == nil:
		p.err = context.DeadlineExceeded
	}
	if p.conn != nil && (!done || failureOf(l.err) == Busy) && p.wanted() {
		p.disconnect()
		p.yielded, p.err = time.Now(), context.DeadlineExceeded
	}
	return false
}

// startLogin starts a login in the background.
func (p *probe) startLogin() {
	pending := make(chan login)
	p.pending = pending
	go func() {
		var l login
		l.conn, l.err = connect(p.ctx, p.password, func(ctx context.Context) (c net.Conn, err error) {
			c, l.ip, err = p.resolver.dial(ctx, p.address, func(ip string, deadline time.Time) (net.Conn, error) {
				return p.dial(p.address, ip, deadline)
			})
			return c, err
		})
		select {
		case pending <- l:
		case <-p.ctx.Done():
			if l.err == nil {
				hangUp(l.conn)
			}
		}
	}()
}

// fail stores an error, and schedules the next login.
func (p *probe) fail(err error) {
	p.err = err
	switch {
	case failureOf(err) >= Refuses || codeOf(err) == noDatabase:
		p.backoff = min(max(2*p.backoff, pollInterval), refusedInterval)
		p.nextLogin = time.Now().Add(p.backoff)
	case p.conn != nil:
		p.nextLogin = time.Now().Add(loginInterval)
	}
	if op := (*net.OpError)(nil); !timedOut(err) || errors.As(err, &op) && op.Op == "dial" {
		p.yielded = time.Time{}
	}
}

// wanted reports whether a command waits for the connection to end.
func (p *probe) wanted() bool {
	row, err := queryRow(p.ctx, p.conn, wantedQuery, 1)
	return err == nil && row[0] == "t"
}

// disconnect closes the connection, if there is one. The next measurement then logs in.
func (p *probe) disconnect() {
	if p.conn != nil {
		hangUp(p.conn)
		p.conn, p.nextLogin = nil, time.Time{}
	}
}

// wait waits until ctx or the connection ends.
func (p *probe) wait(ctx context.Context) {
	if p.conn == nil {
		<-ctx.Done()
	} else if _ = p.conn.WaitForNotification(ctx); p.conn.IsClosed() {
		p.disconnect()
	}
}
