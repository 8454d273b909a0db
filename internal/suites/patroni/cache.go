package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
)

// busyCache writes pages into a full cache, so that the nodes keep evicting, and moving their tables to new files.
type busyCache struct {
	*test
	pageBytes int64
	filled    int64        // the number of pages that create has written
	newest    atomic.Int64 // the number of the last page, or 0 before create has ended

	hits, evicted atomic.Int64
}

const (
	pagePrefix = "pages/" // the sites count in their own cache, which must lose nothing
	overQuota  = "53400"
)

// page returns the key and the value of a page. Both consist of its number.
func (s *busyCache) page(number int64) (key, value string) {
	digits := fmt.Sprintf("%010d", number)
	return pagePrefix + digits, strings.Repeat(digits, int(s.pageBytes)/len(digits))
}

func (s *busyCache) start(ctx context.Context) {
	s.addClients(ctx, "cached pages", true, func(*client) work { return s.step })
}

// create fills the cache, and lowers the quota until the eviction begins. The idle counters must exist.
func (s *busyCache) create(ctx context.Context) error {
	size := int64(6 << 20)
	s.pageBytes = 20_000
	if *duration >= 10*time.Minute {
		size = 32 << 20
		s.pageBytes = 100_000
	}

	ctx, cancel := context.WithTimeout(ctx, recoverLimit)
	defer cancel()
	m := s.anyMachine()
	var statements []string
	for s.filled*s.pageBytes < size+size/20 {
		s.filled++
		key, value := s.page(s.filled)
		statements = append(statements, fmt.Sprintf("SELECT raftable_expiring('%s', '%s', '1 day', 60000)", key, value))
	}
	if err := pgtest.Execute(ctx, m.proxied(), statements...); err != nil {
		return fmt.Errorf("filling the cache: %w", err)
	}

	const counterBytes, evictionPercent = 75, 65
	quota := (int64(*idle)*counterBytes + size) * 100 / evictionPercent
	for _, args := range [][]string{{"cache", "add", pagePrefix}, {"config", "set", "quota", fmt.Sprint(quota)}} {
		if err := retry(ctx, func() error { return s.operate(ctx, m, args...) }); err != nil {
			return err
		}
	}
	s.newest.Store(s.filled)
	return nil
}

// step writes a new page, and reads a recent one.
func (s *busyCache) step(ctx context.Context, conn *pgx.Conn) error {
	if s.newest.Load() == 0 {
		return conn.Ping(ctx)
	}
	number := s.newest.Add(1)
	key, value := s.page(number)
	_, err := conn.Exec(ctx, "SELECT raftable_expiring($1, $2, '1 day')", key, value)
	if err != nil && code(err) != overQuota { // a cache may refuse a page while the eviction lags
		return err
	}
	_, err = s.read(ctx, conn, number-rand.N(s.filled))
	return err
}

// read reports whether a page exists, and checks its value.
func (s *busyCache) read(ctx context.Context, conn *pgx.Conn, number int64) (bool, error) {
	key, want := s.page(number)
	var got *string
	if err := conn.QueryRow(ctx, "SELECT raftable($1)", key).Scan(&got); err != nil || got == nil {
		return false, err
	}
	s.hits.Add(1)
	if *got != want {
		s.violate("a cached page is intact or missing", "%s has %d bytes, and begins with %.30q", key, len(*got), *got)
	}
	return true, nil
}

// check counts the evictions among the first pages, all of which were acknowledged. The oldest are evicted first.
func (s *busyCache) check(ctx context.Context, conn *pgx.Conn) error {
	for ; s.evicted.Load() < s.filled; s.evicted.Add(1) {
		if found, err := s.read(ctx, conn, s.evicted.Load()+1); found || err != nil {
			return err
		}
	}
	return nil
}

func (s *busyCache) results() map[string]int {
	return map[string]int{"cache hits": int(s.hits.Load()), "evictions of the first pages": int(s.evicted.Load())}
}
