package main

import (
	"context"
	"fmt"
	"log"
	"slices"
	"sync"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/raftproxy/raftproxy/internal/testing/downtime"
)

// reign is a time during which a server accepted writes on one timeline.
type reign struct {
	server      string
	timeline    int
	first, last time.Time // clock of the server when it processed these writes
}

func (r *reign) String() string {
	return fmt.Sprintf("%s on timeline %d from %s to %s", r.server, r.timeline, clock(r.first), clock(r.last))
}

// reigns records which servers accept writes.
type reigns struct {
	mu       sync.Mutex
	all      []*reign
	reported map[[2]*reign]bool
}

// probe tries to write to a server many times a second. The writes do not wait for a standby.
func (r *reigns) probe(ctx context.Context, m *machine) {
	c := downtime.Client{
		URL:   m.direct() + "&synchronous_commit=local&connect_timeout=2",
		Pause: 50 * time.Millisecond,
		Retry: 50 * time.Millisecond,
	}

	c.Run(ctx, func(ctx context.Context, conn *pgx.Conn) error {
		ctx, cancel := context.WithTimeout(ctx, 2*time.Second)
		defer cancel()
		var timeline int
		var at time.Time
		err := conn.QueryRow(ctx, `INSERT INTO probes VALUES ($1)
			RETURNING ('x' || left(pg_walfile_name(pg_current_wal_insert_lsn()), 8))::bit(32)::int, clock_timestamp()`,
			m.String()).Scan(&timeline, &at)
		if err == nil {
			r.record(m.String(), timeline, at)
		}
		if code(err) == readOnly { // a standby keeps its session, because a login takes much CPU time
			return nil
		}
		return err
	})
}

func (r *reigns) record(server string, timeline int, at time.Time) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, one := range r.all {
		if one.server == server && one.timeline == timeline {
			one.last = at
			return
		}
	}

	log.Printf("%s accepts writes, on timeline %d", server, timeline)
	r.all = append(r.all, &reign{server, timeline, at, at})
}

// overlaps describes the cases since the last call in which two servers accepted writes at the same time.
func (r *reigns) overlaps() (all []string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for i, a := range r.all {
		for _, b := range r.all[:i] {
			concurrent := !a.first.After(b.last) && !b.first.After(a.last)
			if a.server != b.server && concurrent && !r.reported[[2]*reign{a, b}] {
				r.reported[[2]*reign{a, b}] = true
				all = append(all, fmt.Sprintf("two primaries: %v; %v", b, a))
			}
		}
	}
	return all
}

// promotions returns the number of times that a server became the primary, without the first time.
func (r *reigns) promotions() int {
	r.mu.Lock()
	defer r.mu.Unlock()
	return len(r.all) - 1
}

// client works through one machine's raftproxy node. Unless a recipe has other work for it, it writes numbered rows,
// and never writes a number twice.
type client struct {
	*downtime.Client
	id       int
	name     string // name of its work
	through  *machine
	port     int
	next     int
	patience time.Duration    // for a write
	warnings []*pgconn.Notice // warnings during its current step

	mu    sync.Mutex
	acked []row
}

// usualPatience is how long a client usually waits for a write.
const usualPatience = 10 * time.Second

func newClient(id int, through *machine) *client {
	const pause = 50 * time.Millisecond
	return &client{
		Client:   &downtime.Client{URL: through.proxied() + "&connect_timeout=10", Pause: pause, Retry: pause},
		id:       id,
		name:     rowsWork,
		through:  through,
		port:     proxyPort,
		patience: usualPatience,
	}
}

func (c *client) String() string {
	return fmt.Sprintf("client %d (%s, through port %d of %v)", c.id, c.name, c.port, c.through)
}

// row is an acknowledged row.
type row struct {
	client int
	n      int
	server string // the server that has committed it
	synced bool   // whether the commit waited for a standby
	at     time.Time
}

func (r row) String() string {
	return fmt.Sprintf("row %d of client %d, committed by %s at %s, had to wait for a standby: %v",
		r.n, r.client, r.server, clock(r.at), r.synced)
}

// rowsFrom returns the rows that a server has acknowledged after a given time.
func (c *client) rowsFrom(server *machine, since time.Time) []row {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(c.acked), func(r row) bool {
		return r.server != server.address() || !r.at.After(since)
	})
}

func (c *client) write(ctx context.Context, conn *pgx.Conn) error {
	ctx, cancel := context.WithTimeout(ctx, c.patience)
	defer cancel()

	r := row{client: c.id, n: c.next}
	c.next++
	// inet_server_addr would return 127.0.0.1 behind a pooler on the server's machine.
	err := conn.QueryRow(ctx, `INSERT INTO numbers VALUES ($1, $2)
		RETURNING split_part(current_setting('listen_addresses'), ',', 1),
			current_setting('synchronous_standby_names') <> ''`, c.id, r.n).
		Scan(&r.server, &r.synced)
	if err != nil {
		return err
	}

	r.at = time.Now()
	c.mu.Lock()
	defer c.mu.Unlock()
	c.acked = append(c.acked, r)
	return nil
}

// missing returns the acknowledged rows that are not in the table.
func (c *client) missing(ctx context.Context, conn *pgx.Conn) (lost []row, err error) {
	c.mu.Lock()
	acked := slices.Clone(c.acked)
	c.mu.Unlock()

	rows, err := conn.Query(ctx, "SELECT n FROM numbers WHERE client = $1", c.id)
	if err != nil {
		return nil, err
	}
	found, err := pgx.CollectRows(rows, pgx.RowTo[int])
	if err != nil {
		return nil, err
	}

	exists := make(map[int]bool, len(found))
	for _, n := range found {
		exists[n] = true
	}
	for _, r := range acked {
		if !exists[r.n] {
			lost = append(lost, r)
		}
	}
	return lost, nil
}
