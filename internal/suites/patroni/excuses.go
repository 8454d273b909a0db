package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/raftproxy/raftproxy/internal/testing/downtime"
)

// This file decides which errors and pauses of the clients a fault or a command explains.

// parts is the set of things that a fault or a command disturbs.
type parts uint8

const (
	pooler   parts = 1 << iota // PgBouncer on its machine
	node                       // raftproxy on its machine
	database                   // PostgreSQL or Patroni on its machine
	others                     // the other machines, or the primary wherever it is
)

// pauseLimit is the longest time without a write that needs no excuse. It includes an election.
const pauseLimit = 10 * time.Second

// excuse describes the consequences that the events of a round may have.
type excuse struct {
	from, to time.Time // to is zero until the cluster has recovered
	anything bool      // the primary or the majority may be lost
	host     bool      // the cause is not part of the test
	nodes    []*machine
	poolers  []*machine
	readers  bool // a standby may be lost
	commits  bool // the synchronous standby may be lost
	delays   bool // single calls may time out: in an election, or behind the lock of a disturbed client
}

// excuseFor returns the excuse for events that happen at the same time.
func excuseFor(events []event, primary, standby *machine) (x excuse) {
	for _, e := range events {
		if e.hits&node != 0 && !slices.Contains(x.nodes, e.on) {
			x.nodes = append(x.nodes, e.on)
		}
		if e.hits&pooler != 0 {
			x.poolers = append(x.poolers, e.on)
		}

		hitsServer := e.hits&database != 0
		losesPrimary := hitsServer && e.on == primary
		losesMajority := len(x.nodes) > machines/2
		x.anything = x.anything || e.hits&others != 0 || losesPrimary || losesMajority
		x.readers = x.readers || hitsServer
		x.commits = x.commits || (hitsServer && e.on == standby)
		x.delays = x.delays || e.hits&node != 0
	}
	return x
}

// commandLimit is the time in which a command must succeed if there is no fault.
const commandLimit = 45 * time.Second

// recoveryLimit returns for how long the consequences may last after the end of the events.
func (x excuse) recoveryLimit() time.Duration {
	if x.anything || x.readers { // Patroni may have to rewind or copy a server
		return 3 * time.Minute
	}
	return 45 * time.Second
}

// ends reports whether the sessions of a client may end.
func (x excuse) ends(c *client) bool {
	losesPooler := c.port == poolerPort && slices.Contains(x.poolers, c.through)
	losesStandby := c.port == standbyPort && x.readers
	return x.anything || slices.Contains(x.nodes, c.through) || losesPooler || losesStandby
}

// pauses reports whether the writes of a client may pause for longer than pauseLimit.
func (x excuse) pauses(c *client) bool { return x.ends(c) || (x.commits && c.name == rowsWork) }

// timesOut reports whether a call of a client may time out.
func (x excuse) timesOut(c *client) bool {
	waitsForStandby := x.commits && slices.Contains([]string{rowsWork, ordersWork, lockWork, leaseWork}, c.name)
	return x.pauses(c) || waitsForStandby || (x.delays && c.name != rowsWork)
}

// excuses has the excuses of a run. It is safe for concurrent use.
type excuses struct {
	mu  sync.Mutex
	all []*excuse
}

// begin makes an excuse valid until end is called.
func (s *excuses) begin(x excuse) (end func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	x.from = time.Now()
	s.all = append(s.all, &x)
	return func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		x.to = time.Now()
	}
}

// watchHost treats a stall of the computer that runs the test, or of its disk, as a fault of all machines.
func (s *excuses) watchHost(ctx context.Context, onDisk *os.File) {
	const stall = 2 * time.Second
	for ctx.Err() == nil {
		before := time.Now()
		downtime.Sleep(ctx, 200*time.Millisecond)
		if _, err := onDisk.WriteAt([]byte{0}, 0); err != nil || onDisk.Sync() != nil {
			log.Printf("cannot watch the disk with %s", onDisk.Name())
		}
		if took := time.Since(before); took > stall {
			log.Printf("the host has stalled for %.1fs", took.Seconds())
			s.mu.Lock()
			s.all = append(s.all, &excuse{from: before, to: time.Now().Add(maxFault), anything: true, host: true})
			s.mu.Unlock()
		}
	}
}

// during reports whether an excuse that fulfills a condition was valid at some time from begin to end.
func (s *excuses) during(begin, end time.Time, condition func(excuse) bool) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.ContainsFunc(s.all, func(x *excuse) bool {
		overlaps := !end.Before(x.from) && (x.to.IsZero() || !begin.After(x.to))
		return overlaps && condition(*x)
	})
}

// stalled returns the total time that stalls of the host have excused so far.
func (s *excuses) stalled() (total time.Duration) {
	s.mu.Lock()
	defer s.mu.Unlock()
	var counted time.Time // the excuses overlap, and are in the order of time
	for _, x := range s.all {
		if x.host {
			total += min(time.Since(x.from), x.to.Sub(x.from)) - max(0, counted.Sub(x.from))
			counted = x.to
			if now := time.Now(); counted.After(now) {
				counted = now
			}
		}
	}
	return total
}

// stalledSince reports whether the host has stalled since a given time.
func (s *excuses) stalledSince(t time.Time) bool {
	return s.during(t, time.Now(), func(x excuse) bool { return x.host })
}

const (
	readOnly         = "25006"
	recoveryConflict = "40001"
	tooOld           = "72000" // the node no longer has the changes
	failedFencing    = "23502"
)

// code returns the SQLSTATE of an error, or "".
func code(err error) string {
	if e, ok := errors.AsType[*pgconn.PgError](err); ok {
		return e.Code
	}
	return ""
}

// isTimeout reports whether an error says that the group, a lock or the server did not respond in time.
func isTimeout(err error) bool {
	return pgconn.Timeout(err) || slices.Contains([]string{"40003", "55000", "55P03", "57014"}, code(err))
}

// isEnd reports whether an error says that the session has ended, or that its server can no longer serve it.
func isEnd(err error) bool {
	c := code(err)
	return c == "" || strings.HasPrefix(c, "08") || strings.HasPrefix(c, "57P") || c == readOnly || c == recoveryConflict
}

// unexplained describes the errors and pauses of a client that no excuse covers.
func (s *excuses) unexplained(c *client, since time.Time) (all []string) {
	steady := c.name == rowsWork || c.name == keysWork
	succeeded := since
	for _, call := range c.Since(since) {
		var explained bool
		switch {
		case call.Cause == nil:
			paused := steady && call.Ended.Sub(succeeded) > pauseLimit
			if paused && !s.during(succeeded, call.Ended, func(x excuse) bool { return x.pauses(c) }) {
				all = append(all, fmt.Sprintf("no write from %s to %s", clock(succeeded), clock(call.Ended)))
			}
			succeeded = call.Ended
			continue
		case isTimeout(call.Cause):
			explained = s.during(call.Began, call.Ended, func(x excuse) bool { return x.timesOut(c) })
		case isEnd(call.Cause):
			explained = s.during(call.Began, call.Ended, func(x excuse) bool { return x.ends(c) })
		}
		if !explained {
			all = append(all, fmt.Sprintf("a call from %s to %s: %v", clock(call.Began), clock(call.Ended), call.Cause))
		}
	}
	return all
}

func clock(t time.Time) string { return t.Format("15:04:05.000") }
