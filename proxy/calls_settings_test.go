package proxy

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/testing/wiretest"
)

// TestScopeOfSettings sets the time limit for a transaction, and checks the time limits of sets after the
// transaction has ended in various ways. The statements are sent one by one, as a pipeline, and as one query
// string.
func TestScopeOfSettings(t *testing.T) {
	t.Parallel()
	pg := pgtest.New(t, pgtest.Options{Config: []string{"max_prepared_transactions = 2"}})
	table := wiretest.NewTable()
	limits := make(chan time.Duration, 8)
	srv, addr := startProxy(t, Config{Upstream: pg.Addr(), Table: table, Logger: testLogger(t)})
	table.Fill(nil, func(ctx context.Context) error {
		if until, ok := ctx.Deadline(); ok { // for several sets together
			limits <- time.Until(until).Round(time.Hour)
			return nil
		}
		for _, s := range srv.allSessions() {
			s.Do(func() {
				if h := s.handler; h != nil && h.wait.waiting {
					limits <- time.Until(h.wait.waitEnds).Round(time.Hour)
				}
			})
		}
		return nil
	})

	const set = "SELECT raftable('k', 'v')"
	for _, c := range []struct {
		statements []string
		want       []int // hours
	}{
		{[]string{"BEGIN", "SET LOCAL raftable.timeout = '2h'", set, "COMMIT", set}, []int{2, 1}},
		{[]string{"BEGIN", "SET LOCAL raftable.timeout = '2h'", set, "ROLLBACK", set}, []int{2, 1}},
		{[]string{"BEGIN", "SET LOCAL raftable.timeout = '2h'", set, "COMMIT AND CHAIN", set, "COMMIT"}, []int{2, 1}},
		{[]string{"BEGIN", "SET LOCAL raftable.timeout = '2h'", set, "PREPARE TRANSACTION 'p'", set}, []int{2, 1}},
		{[]string{"BEGIN", "SET raftable.timeout = '2h'", set, "PREPARE TRANSACTION 'p'", set}, []int{2, 2}},
		{[]string{"BEGIN", "SET raftable.timeout = '2h'", "ROLLBACK", set}, []int{1}},
		{[]string{"BEGIN", "SAVEPOINT s", "SET LOCAL raftable.timeout = '2h'", set, "ROLLBACK TO s", set, "COMMIT"},
			[]int{2, 1}},
		{[]string{"BEGIN", "SAVEPOINT s", "SET LOCAL raftable.timeout = '2h'", "RELEASE s", set, "COMMIT", set}, []int{2, 1}},
		{[]string{"SET raftable.timeout = '2h'", set, "RESET raftable.timeout", set}, []int{2, 0}},
		{[]string{"BEGIN", "SELECT set_config('raftable.timeout', '2h', true)", set, "COMMIT", set}, []int{2, 1}},
	} {
		for _, way := range []string{"one by one", "pipeline", "query string"} {
			t.Run(way+": "+strings.Join(c.statements, "; "), func(t *testing.T) {
				w := dialWire(t, addr)
				w.expect("SET raftable.timeout = '1h'", "C SET")

				var s script
				for _, text := range c.statements {
					s.lines = append(s.lines, fmt.Sprintf("> parse %q %q", "", text), `> bind "" ""`, `> execute ""`)
					if way == "one by one" {
						s.lines = append(s.lines, "> sync", "> wait")
					}
				}
				switch way {
				case "pipeline":
					s.lines = append(s.lines, "> sync", "> wait")
				case "query string":
					s.lines = []string{"> query " + fmt.Sprintf("%q", strings.Join(c.statements, "; ")), "> wait"}
				}

				for _, line := range w.run(&s) {
					if strings.HasPrefix(line, "E ") {
						t.Errorf("got %s, want no error", line)
					}
				}
				w.expect("SELECT 1", "Z I")

				for i, want := range c.want {
					select {
					case got := <-limits:
						if got != time.Duration(want)*time.Hour {
							t.Errorf("set %d has the time limit %v, want %dh", i, got, want)
						}
					default:
						t.Errorf("%d sets were executed, want %d", i, len(c.want))
					}
				}

				admin := dialWire(t, pg.Addr())
				for strings.Contains(admin.ask("SELECT count(*) FROM pg_prepared_xacts"), `D "1"`) {
					admin.expect("ROLLBACK PREPARED 'p'", "C ROLLBACK")
				}
			})
		}
	}
}
