package stores

import (
	"context"
	"errors"
	"fmt"
	"net"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/testing/e2e"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/pgbouncer"
	"github.com/raftproxy/raftproxy/internal/testing/poll"
)

// TestOrderlyRestarts checks that no call fails, and no increment is applied twice, while each node is gracefully
// restarted twice under a constant load of sets and increments.
func TestOrderlyRestarts(t *testing.T) {
	need.CI(t)
	t.Parallel()
	nodes := startNodes(t, group.Options{Nodes: 3, Login: true, Args: withTableRole})
	url := urlOf("app", nodes[0].Listen, nodes[1].Listen, nodes[2].Listen)

	ctx, stop := context.WithCancel(t.Context())
	var running sync.WaitGroup
	defer running.Wait()
	defer stop()

	var sums []*atomic.Int64
	for _, l := range allDrivers {
		c := l.install(t, checkout)().client(url, newPrefix())
		count := map[string]string{django.name: "incr", node.name: "increment"}[l.name]
		for _, key := range []string{"a", "b", "c"} {
			sum := new(atomic.Int64)
			sums = append(sums, sum)
			c.must(t, "set", key, 0)
			running.Go(func() {
				for ctx.Err() == nil && !t.Failed() {
					c.must(t, "set", "page"+key, 1)
					if got := c.must(t, count, key, 0); got != strconv.FormatInt(sum.Add(1), 10) {
						t.Errorf("with %s, the sum is %s after %d calls", l.driver, got, sum.Load())
					}
				}
			})
		}
	}

	for _, n := range append(nodes, nodes...) {
		for _, sum := range sums {
			want := sum.Load() + 5
			poll.Until(t, "each client counts", func() bool { return t.Failed() || sum.Load() >= want })
		}
		if err := errors.Join(n.Stop(), n.Start(t.Context()), n.WaitReady(t.Context())); err != nil {
			t.Fatal(err)
		}
	}
}

// TestStopAfterAnswer covers a stopping node whose 57P01 error arrives in the same packet as a login or a response,
// before the connection closes. The client must use a new connection for its next write.
func TestStopAfterAnswer(t *testing.T) {
	need.CI(t)
	t.Parallel()
	n := startNodes(t, group.Options{Nodes: 1})[0]
	for _, l := range allDrivers {
		r := newRelay(t, n.Listen)
		c := l.install(t, checkout)().client(r.url(), newPrefix())
		r.stopAfterLogin.Store(true)
		r.setFaults(func(isWrite bool) fault { return fault{stopAfterAnswer: isWrite} })
		for value := range 3 {
			c.must(t, "set", "k", value)
		}
		if got := c.must(t, "get", "k", 0); got != "2" {
			t.Errorf("with %s, the value is %s", l.driver, got)
		}
	}
}

// eventually repeats a call until it succeeds, and returns its result. Calls can fail while the store looks for a
// server, after its start or an outage.
func (c client) eventually(t *testing.T, operation, key string, value int) (result string) {
	t.Helper()
	poll.For(t, operation+" succeeds", func() error {
		r := c.call(operation, key, value)
		result = r.text()
		if r.Error != "" {
			return errors.New(r.Message)
		}
		return nil
	})
	return result
}

// awaitError repeats a call until its error contains a text, and returns the error.
func (c client) awaitError(t *testing.T, text string) (message string) {
	t.Helper()
	poll.For(t, "the error says "+text, func() error {
		message = c.call("get", "k", 0).Message
		if !strings.Contains(message, text) {
			return fmt.Errorf("it is %q", message)
		}
		return nil
	})
	return message
}

// TestStandbyFallback checks that clients fall back to a standby, and keep their sessions and connection options, when
// the primary stops without a promotion. They must return to the primary after it restarts.
func TestStandbyFallback(t *testing.T) {
	need.CI(t)
	t.Parallel()
	g := e2e.NewGroup(t, group.Options{
		Nodes: 2, Replicas: true, Args: withTableRole, Postgres: pgtest.Options{Auth: "scram-sha-256"},
	})
	primary, standby := g.Nodes()[0].Postgres, g.Nodes()[1].Postgres
	e2e.MustPsql(t, primary.URL(), createRoles)
	e2e.WaitForOutput(t, standby.URL(), "SELECT count(*) FROM pg_roles WHERE rolname = 'app'", "1")
	const sessionsOfApp = "SELECT count(*) FROM pg_stat_activity WHERE usename = 'app'"

	const ownOptions = "&target_session_attrs=read-write&options=-cgeqo%3Doff"

	type user struct {
		client
		relay            *relay
		session, options string
	}
	var users []user
	for _, l := range allDrivers {
		a := l.install(t, checkout)("PGOPTIONS=-c work_mem=1MB")
		for suffix, options := range map[string]string{"": "-c work_mem=1MB", ownOptions: "-cgeqo=off"} {
			r := newRelay(t, g.Nodes()[0].Listen)
			c := client{a, r.url() + suffix, newPrefix(), 5 * time.Second}
			users = append(users, user{c, r, c.must(t, "login", "", 1), options})
		}
	}

	// Keep making calls, because a client only leaves the standby during a call. Even before the outage, a slow first
	// login may have sent it there.
	awaitPrimary := func(want string) {
		t.Helper()
		poll.For(t, "all clients use the primary", func() error {
			for _, u := range users {
				if got := u.eventually(t, "load", u.session, 0); got != want {
					t.Fatalf("the session has the value %s, want %s", got, want)
				}
			}
			if n := e2e.MustPsql(t, standby.URL(), sessionsOfApp); n != "0" {
				return fmt.Errorf("the standby has %s sessions", n)
			}
			return nil
		})
	}
	awaitPrimary("1")

	if err := primary.Stop(); err != nil {
		t.Fatal(err)
	}
	for _, u := range users {
		u.begin("get", "k", 0) // start all calls at once, so that their waits for the primary overlap
	}
	for _, u := range users {
		if got := u.eventually(t, "load", u.session, 0); got != "1" {
			t.Errorf("without a primary, the session has the value %s", got)
		}
		u.must(t, "logout", u.session, 0)
		u.must(t, "clear", "", 0)
		if want := "\x00options\x00-c raftable.target=prefer-standby " + u.options + "\x00"; !u.relay.hasSeenStartup(want) {
			t.Errorf("no startup packet has contained %q", want)
		}
	}

	for i := 0; i < len(users); i += 2 { // each driver has two entries in users; test only the first
		stranger := users[i].client
		stranger.url = strings.Replace(stranger.url, ":secret@", ":wrong@", 1)
		stranger.limit = 2 * time.Second
		stranger.awaitError(t, "password authentication failed")
	}

	if err := primary.Restart(t.Context()); err != nil {
		t.Fatal(err)
	}
	awaitPrimary(none) // the sessions are gone, because the users have logged out
}

// TestFallbackThroughPgBouncer covers PgBouncer's refusal of the startup option with which a client asks for a standby.
// That refusal must neither make a call fail nor hide an authentication error.
func TestFallbackThroughPgBouncer(t *testing.T) {
	need.CI(t)
	t.Parallel()
	// The server asks for no password, so that PgBouncer can log in without one.
	n := e2e.NewGroup(t, group.Options{Nodes: 1}).Nodes()[0]
	e2e.MustPsql(t, n.Postgres.URL(), createRoles)
	pooler := newRelay(t, pgbouncer.New(t, pgbouncer.Options{
		Program: pgbouncer.Recent(), Upstream: n.Listen, OwnUsers: true,
		Settings: []string{"auth_type = scram-sha-256"},
	}))
	silent, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = silent.Close() }()

	for _, l := range allDrivers {
		a := l.install(t, checkout)()
		url := urlOf("app", silent.Addr().String(), pooler.listener.Addr().String())
		client{a, url, newPrefix(), 2 * time.Second}.eventually(t, "set", "k", 1)

		stranger := client{a, strings.Replace(pooler.url(), ":secret@", ":wrong@", 1), newPrefix(), time.Second}
		if message := stranger.awaitError(t, "authentication failed"); strings.Contains(message, "unsupported startup") {
			t.Logf("with %s, a login has timed out: %s", l.driver, message)
			if !strings.Contains(message, "did not answer in time, and") {
				t.Error("the error names PgBouncer's refusal, although no login has timed out")
			}
		}
	}
	if !pooler.hasSeenStartup("prefer-standby") {
		t.Error("no client has asked for a standby")
	}
}
