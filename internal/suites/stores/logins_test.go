package stores

import (
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/testing/e2e"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/poll"
)

// refuseNextCall keeps a client's only connection busy until the relay has refused a login. So the client's next call
// meets that refusal. The returned function checks the call that has occupied the connection.
func refuseNextCall(t *testing.T, r *relay, c client) (check func()) {
	const missing = "no-such-session"
	c.must(t, "load", missing, 0) // it connects
	r.refuseLogins.Store(true)

	var arrived atomic.Bool
	r.setFaults(func(bool) fault { return fault{awaitRefusedLogin: !arrived.Swap(true)} })
	await := c.begin("load", missing, 0)
	for end := time.Now().Add(poll.Limit); !arrived.Load() && time.Now().Before(end); {
		time.Sleep(time.Millisecond)
	}
	return func() {
		if result := await(); result.Error != "" {
			t.Errorf("the call on the open connection has failed: %s", result.Message)
		}
	}
}

// burst makes 20 concurrent writes, which must succeed.
func (c client) burst(t *testing.T) {
	var calls sync.WaitGroup
	for i := range 20 {
		calls.Go(func() { c.must(t, "set", fmt.Sprint("k", i), i) })
	}
	calls.Wait()
	if t.Failed() {
		t.FailNow()
	}
}

// limitedUser creates a role that may have one session on each server. It returns its name and its URL.
func limitedUser(t *testing.T, l language, primary, address string) (name, url string) {
	name = "with_" + l.driver
	e2e.MustPsql(t, primary, "CREATE ROLE "+name+" LOGIN PASSWORD 'secret' CONNECTION LIMIT 1")
	return name, urlOf(name, address)
}

func sessionsOf(user string) string {
	return "SELECT pid FROM pg_stat_activity WHERE usename = '" + user + "' AND state IS NOT NULL"
}

// TestFullServer lets PostgreSQL refuse all but one connection, and later admit more.
func TestFullServer(t *testing.T) {
	need.CI(t)
	t.Parallel()
	n := startNodes(t, group.Options{Nodes: 1})[0]
	server := n.Postgres.URL()
	forEach(t, allDrivers, func(t *testing.T, l language) {
		r := newRelay(t, n.Listen)
		user, url := limitedUser(t, l, server, r.listener.Addr().String())
		c := l.install(t, checkout)().client(url, newPrefix())
		c.must(t, "get", "k", 0)
		backend := e2e.MustPsql(t, server, sessionsOf(user))

		// Each of the other nine connections may fail once. A retry asks for a standby, and then for the primary.
		began := time.Now()
		for r.logins() < 2 || time.Since(began) < 3*time.Second {
			c.burst(t)
		}
		if got, most := r.logins(), 10+2*(1+int(time.Since(began).Seconds())); got > most {
			t.Errorf("the client has made %d logins in %v, want at most %d", got, time.Since(began), most)
		}
		poll.Until(t, "the client has only its first connection", func() bool {
			return e2e.MustPsql(t, server, sessionsOf(user)) == backend
		})

		e2e.MustPsql(t, server, "ALTER ROLE "+user+" CONNECTION LIMIT -1")
		poll.Until(t, "the client has more connections", func() bool {
			c.burst(t)
			return len(strings.Fields(e2e.MustPsql(t, server, sessionsOf(user)))) > 2
		})
	})
}

// TestFullPrimary checks that a client adds a connection to a standby, and keeps its connection to the primary.
func TestFullPrimary(t *testing.T) {
	need.CI(t)
	t.Parallel()
	nodes := e2e.NewGroup(t, group.Options{Nodes: 2, Replicas: true}).Nodes()
	primary, standby := nodes[0].Postgres.URL(), nodes[1].Postgres.URL()
	forEach(t, allDrivers, func(t *testing.T, l language) {
		user, url := limitedUser(t, l, primary, nodes[0].Listen)
		c := l.install(t, checkout)().client(url, newPrefix())
		c.must(t, "get", "k", 0)
		backend := e2e.MustPsql(t, primary, sessionsOf(user))

		poll.Until(t, "the client uses both servers", func() bool {
			c.burst(t)
			return e2e.MustPsql(t, standby, sessionsOf(user)) != "" && e2e.MustPsql(t, primary, sessionsOf(user)) == backend
		})
	})
}

// TestFailedLogins lets logins fail on the first of two nodes, while a client has a connection to it.
func TestFailedLogins(t *testing.T) {
	need.CI(t)
	t.Parallel()
	n := startNodes(t, group.Options{Nodes: 1})[0]
	forEach(t, allDrivers, func(t *testing.T, l language) {
		a := l.install(t, checkout)()
		connect := func(t *testing.T) (c client, first, second *relay) {
			first, second = newRelay(t, n.Listen), newRelay(t, n.Listen)
			url := urlOf("app", first.listener.Addr().String(), second.listener.Addr().String())
			c = client{a, url, newPrefix(), 20 * time.Second}
			c.must(t, "get", "k", 0)
			return c, first, second
		}

		t.Run("frozen server", func(t *testing.T) {
			t.Parallel()
			c, first, second := connect(t)
			first.holdLogins.Store(true)
			for first.logins() == 1 {
				c.burst(t)
			}
			c.burst(t)
			if second.logins() > 0 {
				t.Error("the client has left a node whose connection works")
			}
		})

		// A write waits for its whole time limit, so the read must notice the silence itself.
		for name, fail := range map[string]func(*relay){
			"silent node":                       func(r *relay) { r.holdLogins.Store(true) },
			"silent node after a refused login": func(r *relay) { r.refuseLogins.Store(true) },
		} {
			t.Run(name, func(t *testing.T) {
				t.Parallel()
				c, first, _ := connect(t)
				var swallowed atomic.Bool
				first.setFaults(func(bool) fault { swallowed.Store(true); return fault{swallow: true} })
				fail(first)
				c.begin("set", "lost", 1)
				poll.Until(t, "the write occupies the connection", swallowed.Load)
				c.must(t, "get", "k", 0)
			})
		}
	})
}
