package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"maps"
	"math/rand/v2"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5"
)

// keys sets each of many keys once, and reads them through all nodes.
type keys struct {
	*test
	mu     sync.Mutex
	acked  map[string]string
	newest string
}

func (k *keys) start(ctx context.Context) {
	k.addClients(ctx, keysWork, true, func(c *client) work {
		return func(ctx context.Context, conn *pgx.Conn) error {
			c.next++
			key := fmt.Sprintf("%skey/%d/%d.", watchedPrefix, c.id, c.next)
			value := strings.Repeat(`ü'\"日🙂 `, rand.IntN(20)) + key
			if _, err := conn.Exec(ctx, "SELECT raftable($1, CAST($2 AS text))", key, value); err != nil {
				return err
			}

			var before string // usually from another node
			locked(&k.mu, func() {
				k.acked[key] = value
				before = k.newest
				k.newest = key
			})

			var own, other *string
			if err := conn.QueryRow(ctx, "SELECT raftable($1)", key).Scan(&own); err != nil {
				return err
			}
			if own == nil || *own != value {
				k.violate("a node reads its own writes", "%v has not read %s", c, key)
			}

			if before == "" {
				return nil
			}
			err := conn.QueryRow(ctx, "SELECT raftable($1, timeout_ms => 5000)", before).Scan(&other)
			if err == nil && other == nil {
				k.violate("a linearizable get sees all writes", "%v has not read %s", c, before)
			}
			return err
		}
	})
}

// last returns the key that was acknowledged last.
func (k *keys) last() string {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.newest
}

func (k *keys) check(ctx context.Context, conn *pgx.Conn) error {
	var acked map[string]string
	locked(&k.mu, func() { acked = maps.Clone(k.acked) })
	table, err := pairs(ctx, conn, "SELECT key, value FROM raftable() WHERE key LIKE '"+watchedPrefix+"key/%'")
	if err != nil {
		return err
	}

	for key, value := range acked {
		if table[key] != value {
			k.violate("acknowledged keys exist", "%s is %q instead of %q", key, table[key], value)
		}
	}
	return nil
}

func (k *keys) results() map[string]int {
	k.mu.Lock()
	defer k.mu.Unlock()
	return map[string]int{"acknowledged keys": len(k.acked)}
}

// relatedKeys changes two keys together, in three ways. Readers must always get equal values.
type relatedKeys struct {
	*test
	reads atomic.Int64
}

func (r *relatedKeys) start(ctx context.Context) {
	r.addClients(ctx, "related keys", true, func(c *client) work {
		return func(ctx context.Context, conn *pgx.Conn) error {
			var host, port *string
			if err := conn.QueryRow(ctx, "SELECT raftable('db/host'), raftable('db/port')").Scan(&host, &port); err != nil {
				return err
			}
			if text(host) != text(port) {
				r.violate("related keys change together", "%v has read %s and %s", c, text(host), text(port))
			}
			if host != nil {
				r.reads.Add(1)
			}

			c.next++
			_, err := conn.Exec(ctx, fmt.Sprintf([]string{
				`SELECT raftable('db/host', '%[1]s'), raftable('db/port', '%[1]s')`,
				`BEGIN; SELECT raftable_on_commit('db/host', '%[1]s'); SELECT raftable_on_commit('db/port', '%[1]s'); COMMIT`,
				`SELECT raftable_cas_all('{"db/host": %[2]s}', '{"db/host": "%[1]s", "db/port": "%[1]s"}')`,
			}[c.next%3], fmt.Sprint(c.id, "/", c.next), text(host)))
			return err
		}
	})
}

// text returns a simple value in JSON.
func text(value *string) string {
	if value == nil {
		return "null"
	}
	return strconv.Quote(*value)
}

func (*relatedKeys) check(context.Context, *pgx.Conn) error { return nil } // the clients check each read

func (r *relatedKeys) results() map[string]int {
	return map[string]int{"reads of related keys": int(r.reads.Load())}
}

// counters adds to a permanent counter, to an expiring one, and to rate limits that expire all the time.
type counters struct {
	*test
	attempted, acked atomic.Int64
	returned         sync.Map // the sums that calls have returned
}

func (s *counters) start(ctx context.Context) {
	s.addClients(ctx, "counters", true, func(c *client) work {
		return func(ctx context.Context, conn *pgx.Conn) error {
			n := 1 + rand.Int64N(9)
			least := s.acked.Load() + n
			s.attempted.Add(n)

			var visits, quota, rate int64
			err := conn.QueryRow(ctx, `SELECT raftable_add('visits', $1), raftable_add('quota', $1, '1 day'),
				raftable_add('rate/' || floor(extract(epoch FROM statement_timestamp())), 1, '2s')`, n).
				Scan(&visits, &quota, &rate)
			if err != nil {
				return err
			}

			s.acked.Add(n)
			s.compare(least, visits, quota)
			if _, twice := s.returned.LoadOrStore(visits, true); twice {
				s.violate("counters lose no addition", "%v was the second to get %d", c, visits)
			}
			return nil
		}
	})
}

func (s *counters) compare(least int64, sums ...int64) {
	for _, sum := range sums {
		if most := s.attempted.Load(); sum < least || sum > most {
			s.violate("counters lie between the acknowledged and the attempted sum", "%d, not %d to %d", sum, least, most)
		}
	}
}

func (s *counters) check(ctx context.Context, conn *pgx.Conn) error {
	least := s.acked.Load()
	var visits, quota int64
	err := conn.QueryRow(ctx, "SELECT raftable('visits')::bigint, raftable('quota')::bigint").Scan(&visits, &quota)
	if err != nil {
		return err
	}
	s.compare(least, visits, quota)

	// An election or a restart extends a counter by up to its ttl, and the cluster has been calm for longer than that.
	overdue, err := pairs(ctx, conn, `SELECT key, value FROM raftable()
		WHERE key LIKE 'rate/%' AND key < 'rate/' || floor(extract(epoch FROM now())) - 30`)
	for key := range overdue {
		s.violate("counters expire", "%s still exists", key)
	}
	return err
}

func (s *counters) results() map[string]int {
	return map[string]int{"acknowledged increments": int(s.acked.Load())}
}

// idleCounters are the rate limits of visitors who do not return.
type idleCounters struct {
	*test
	created int
}

func (*idleCounters) start(context.Context) {} // they have no clients

// create creates the counters, which is no excuse for any error of the clients.
func (s *idleCounters) create(ctx context.Context, count int) error {
	ctx, cancel := context.WithTimeout(ctx, recoverLimit)
	defer cancel()
	conn, err := pgx.Connect(ctx, s.anyMachine().proxied())
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close(ctx) }()

	began := time.Now()
	for s.created < count {
		end := min(count, s.created+2000)
		_, err := conn.Exec(ctx, fmt.Sprintf(
			"SELECT raftable_add('idle/' || i, 1, '1 day', 60000) FROM generate_series(%d, %d) AS i", s.created+1, end))
		if err != nil {
			return fmt.Errorf("creating counters: %w", err)
		}
		s.created = end
	}
	log.Printf("created %d counters in %.1fs", count, time.Since(began).Seconds())
	return nil
}

func (s *idleCounters) check(ctx context.Context, conn *pgx.Conn) error {
	var n int
	err := conn.QueryRow(ctx, "SELECT count(*) FROM raftable() WHERE key LIKE 'idle/%' AND value = '1'").Scan(&n)
	if err == nil && n != s.created {
		s.violate("acknowledged keys exist", "%d of %d idle counters have their value", n, s.created)
	}
	return err
}

func (s *idleCounters) results() map[string]int { return map[string]int{"idle counters": s.created} }

// swaps increments a value with compare-and-swap, and competes for a job that is due every second.
type swaps struct {
	*test
	won         sync.Map // the values that were replaced, and the jobs
	swaps, jobs atomic.Int64
}

func (s *swaps) start(ctx context.Context) {
	s.addClients(ctx, "compare-and-swap", true, func(c *client) work {
		win := func(prize string, count *atomic.Int64) {
			count.Add(1)
			if _, twice := s.won.LoadOrStore(prize, true); twice {
				s.violate("compare-and-swap has one winner", "%v was the second to win %s", c, prize)
			}
		}

		return func(ctx context.Context, conn *pgx.Conn) error {
			var old *string
			var swapped bool
			err := conn.QueryRow(ctx, `SELECT raftable('shards'),
				raftable_cas('shards', raftable('shards'), (coalesce(raftable('shards')::int, 0) + 1)::text)`).Scan(&old, &swapped)
			if err != nil {
				return err
			}
			if swapped {
				win("the value "+text(old), &s.swaps)
			}

			var day string
			err = conn.QueryRow(ctx, `SELECT day, raftable_cas('job/report', raftable('job/report'), day || ' host')
				FROM CAST(floor(extract(epoch FROM statement_timestamp())) AS text) AS day
				WHERE left(raftable('job/report'), 10) < day OR raftable('job/report') IS NULL`).Scan(&day, &swapped)
			if errors.Is(err, pgx.ErrNoRows) {
				return nil
			}
			if err == nil && swapped {
				win("the job "+day, &s.jobs)
			}
			return err
		}
	})
}

func (*swaps) check(context.Context, *pgx.Conn) error { return nil } // the clients check each result

func (s *swaps) results() map[string]int {
	return map[string]int{"swaps": int(s.swaps.Load()), "jobs": int(s.jobs.Load())}
}
