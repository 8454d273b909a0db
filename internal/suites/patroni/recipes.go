package main

import (
	"context"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
)

// recipe is a kind of work, usually from docs/recipes.md, with the record of its clients' results.
type recipe interface {
	// start adds the clients, which work until ctx is done.
	start(ctx context.Context)
	// check compares the record with the database and the table, while the clients continue. The reads of conn are
	// linearizable. Only a failure of the check itself is an error.
	check(ctx context.Context, conn *pgx.Conn) error
	// results returns how often each kind of result has occurred. None may be missing from a run.
	results() map[string]int
}

func allRecipes(t *test) []recipe {
	t.keys = &keys{test: t, acked: make(map[string]string)}
	t.orders = &orders{test: t}
	t.cache = &busyCache{test: t}
	return []recipe{
		&rows{test: t}, t.keys, &relatedKeys{test: t}, &counters{test: t}, &swaps{test: t}, t.orders,
		&migrations{test: t}, &leases{test: t}, &expiringValues{test: t}, &watchers{test: t}, t.sites, t.cache,
	}
}

// These are the names of the work that the excuses distinguish.
const (
	rowsWork   = "rows"
	keysWork   = "keys"
	ordersWork = "orders"
	lockWork   = "migrations"
	leaseWork  = "leases"
)

const otherDatabase = "other"

const schema = createSiteUser + `;
	CREATE TABLE orders (id text PRIMARY KEY, note text NOT NULL);
	CREATE TABLE schema_version (version int, token bigint);
	CREATE TABLE fence (name text PRIMARY KEY, token bigint NOT NULL)`

// workPause is the average time between two calls of a client.
const workPause = 400 * time.Millisecond

// work is one step of a client.
type work func(ctx context.Context, conn *pgx.Conn) error

// addClients adds a client on each machine. If pooled is set, one of them connects to PgBouncer. Each client
// repeats the step that prepare returns for it.
func (t *test) addClients(ctx context.Context, name string, pooled bool, prepare func(*client) work) {
	behindPooler := t.anyMachine()
	for _, m := range t.machines {
		port := proxyPort
		if pooled && m == behindPooler {
			port = poolerPort
		}
		t.addClient(ctx, name, m, port, prepare)
	}
}

func (t *test) addClient(ctx context.Context, name string, m *machine, port int, prepare func(*client) work) {
	c := newClient(len(t.clients), m)
	c.name = name
	c.port = port
	c.URL = m.url(port) + "&connect_timeout=10"
	if port == poolerPort {
		c.URL += unnamedStatements
	}
	c.Pause = workPause/2 + rand.N(workPause)
	c.Retry = workPause
	c.OnNotice = func(_ *pgconn.PgConn, n *pgconn.Notice) { c.warnings = append(c.warnings, n) }

	t.clients = append(t.clients, c)
	step := prepare(c)
	t.working.Go(func() {
		c.Run(ctx, func(ctx context.Context, conn *pgx.Conn) error {
			ctx, cancel := context.WithTimeout(ctx, c.patience)
			defer cancel()
			c.warnings = nil
			return step(ctx, conn)
		})
	})
}

// replicated reports whether the commit of the client's current step has waited for its standby to the end.
func (c *client) replicated() bool {
	for _, w := range c.warnings {
		if w.Routine == "SyncRepWaitForLSN" {
			return false
		}
	}
	return true
}

// locked calls f while it holds mu.
func locked(mu *sync.Mutex, f func()) {
	mu.Lock()
	defer mu.Unlock()
	f()
}

// pairs returns the result of a query with two columns of text.
func pairs(ctx context.Context, conn *pgx.Conn, query string) (map[string]string, error) {
	found, _ := conn.Query(ctx, query)
	all := make(map[string]string)
	var key, value string
	_, err := pgx.ForEachRow(found, []any{&key, &value}, func() error {
		all[key] = value
		return nil
	})
	return all, err
}

// rows is ordinary SQL without any call.
type rows struct {
	*test
	writers []*client
}

func (r *rows) start(ctx context.Context) {
	r.addClients(ctx, rowsWork, true, func(c *client) work {
		r.writers = append(r.writers, c)
		return c.write
	})
}

func (r *rows) check(ctx context.Context, conn *pgx.Conn) error {
	for _, c := range r.writers {
		lost, err := c.missing(ctx, conn)
		if err != nil {
			return err
		}
		for _, one := range lost {
			r.violate("acknowledged rows exist", "%v", one)
		}
	}
	return nil
}

func (r *rows) results() map[string]int {
	n := 0
	for _, c := range r.writers {
		locked(&c.mu, func() { n += len(c.acked) })
	}
	return map[string]int{"acknowledged rows": n}
}
