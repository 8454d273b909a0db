package main

import (
	"context"
	"encoding/json"
	"fmt"
	"sync"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/raftproxy/raftproxy/internal/testing/downtime"
)

// watchedPrefix is the prefix of the keys that the watchers follow. Each of them is set only once, so that the table
// shows all changes that a watcher should have received.
const watchedPrefix = "app/"

// watch is a time during which a watcher was not told that it has missed changes.
type watch struct {
	by          string
	since, upTo int64            // it has received all changes after since, including those of upTo
	seen        map[string]int64 // the revision of each key
}

// watchers follows the changes with LISTEN on each node, and with raftable_changes() through all nodes in turn.
type watchers struct {
	*test
	mu      sync.Mutex
	all     []*watch
	current map[string]*watch // by watcher
}

func (s *watchers) start(ctx context.Context) {
	s.current = make(map[string]*watch)
	s.addClients(ctx, "raftable_changes", true, func(*client) work { return s.poll })
	s.addClients(ctx, "LISTEN", false, func(c *client) work {
		c.Pause = 0
		var listening *pgx.Conn
		return func(ctx context.Context, conn *pgx.Conn) error {
			if listening != conn {
				if _, err := conn.Exec(ctx, `LISTEN "raftable:`+watchedPrefix+`"`); err != nil {
					return err
				}
				listening = conn
				return s.begin(ctx, conn, c.String())
			}
			return s.listen(ctx, conn, c.String())
		}
	})
}

// begin begins a new watch at the node's revision.
func (s *watchers) begin(ctx context.Context, conn *pgx.Conn, by string) error {
	w := &watch{by: by, seen: make(map[string]int64)}
	err := conn.QueryRow(ctx, "SELECT max(revision) FROM raftable_changes(prefix => 'none/')").Scan(&w.since)
	if err != nil {
		return err
	}
	w.upTo = w.since
	locked(&s.mu, func() {
		s.all = append(s.all, w)
		s.current[by] = w
	})
	return nil
}

// receive records a change. The caller must hold mu.
func (s *watchers) receive(w *watch, revision int64, key string) {
	if _, twice := w.seen[key]; twice || revision <= w.upTo {
		s.violate("watchers receive each change once, in order", "%s: %s at %d, after %d", w.by, key, revision, w.upTo)
	}
	w.seen[key] = revision
}

// poll continues the one watch that the clients of all nodes share. The first response counts.
func (s *watchers) poll(ctx context.Context, conn *pgx.Conn) error {
	const by = "raftable_changes"
	var w *watch
	var since int64
	locked(&s.mu, func() {
		w = s.current[by]
		if w != nil {
			since = w.upTo
		}
	})
	if w == nil {
		return s.begin(ctx, conn, by)
	}

	found, _ := conn.Query(ctx, "SELECT revision, key FROM raftable_changes($1, '"+watchedPrefix+"', 1000)", since)
	changes, err := pgx.CollectRows(found, pgx.RowToStructByPos[struct {
		Revision int64
		Key      *string
	}])
	if code(err) == tooOld {
		return s.begin(ctx, conn, by)
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	if err != nil || w.upTo != since {
		return err
	}

	for _, c := range changes {
		if c.Key != nil {
			s.receive(w, c.Revision, *c.Key)
		} else {
			w.upTo = c.Revision
		}
	}
	return nil
}

// listen processes the notifications of one pause.
func (s *watchers) listen(ctx context.Context, conn *pgx.Conn, by string) error {
	waiting, cancel := context.WithTimeout(ctx, workPause)
	defer cancel()
	for {
		n, err := conn.WaitForNotification(waiting)
		if pgconn.Timeout(err) {
			return nil
		}
		if err != nil {
			return err
		}

		var change struct {
			Revision   int64
			Key        string
			More, Lost bool
		}
		if err := json.Unmarshal([]byte(n.Payload), &change); err != nil {
			s.violate("notifications are JSON", "%s: %q", by, n.Payload)
		}
		if change.Lost {
			return s.begin(ctx, conn, by)
		}

		locked(&s.mu, func() {
			if w := s.current[by]; change.Revision > w.since { // earlier changes arrive while the watch begins
				s.receive(w, change.Revision, change.Key)
				if !change.More {
					w.upTo = change.Revision
				}
			}
		})
	}
}

func (s *watchers) check(ctx context.Context, conn *pgx.Conn) error {
	const rule = "watchers miss nothing without being told"
	found, _ := conn.Query(ctx, "SELECT key, revision FROM raftable_changes(prefix => '"+watchedPrefix+"') "+
		"WHERE key IS NOT NULL")
	table := make(map[string]int64)
	var key string
	var revision, newest int64
	_, err := pgx.ForEachRow(found, []any{&key, &revision}, func() error {
		table[key] = revision
		newest = max(newest, revision)
		return nil
	})
	if err != nil {
		return err
	}

	for end := time.Now().Add(time.Minute); s.behind(newest) != nil; downtime.Sleep(ctx, workPause) {
		if time.Now().After(end) {
			s.violate(rule, "%v", s.behind(newest))
			break
		}
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	for _, w := range s.all {
		for key, revision := range table {
			if revision > w.since && revision <= w.upTo && w.seen[key] != revision {
				s.violate(rule, "%s has missed %s at %d", w.by, key, revision)
			}
		}
		for key, revision := range w.seen {
			if revision <= newest && table[key] != revision {
				s.violate("watchers receive only real changes", "%s: %s at %d", w.by, key, revision)
			}
		}
	}
	return nil
}

// behind returns an error if a watcher has not reached a revision.
func (s *watchers) behind(revision int64) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	for by, w := range s.current {
		if w.upTo < revision {
			return fmt.Errorf("%s stays at %d, before %d", by, w.upTo, revision)
		}
	}
	return nil
}

func (s *watchers) results() map[string]int {
	s.mu.Lock()
	defer s.mu.Unlock()
	n := 0
	for _, w := range s.all {
		n += len(w.seen)
	}
	return map[string]int{"changes that watchers received": n}
}
