package extension

import (
	"fmt"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/testing/poll"
)

// stressCheckLog checks that PostgreSQL's log reports no crash. The clients' errors are not enough for that, since a
// client may not notice if its backend crashes while it exits.
func stressCheckLog(t *testing.T, server *pgtest.Server) {
	log, err := os.ReadFile(server.LogFile())
	if err != nil {
		t.Error(err)
	}
	crash := regexp.MustCompile(`(?m)^.*(was terminated by signal|PANIC:|TRAP:|terminating any other active).*$`)
	for _, line := range crash.FindAll(log, 5) {
		t.Errorf("the server has crashed: %s", line)
	}
}

// stressAllowed reports whether the manual allows an outcome for a client with this role.
func stressAllowed(o stressOutcome, role stressRole, outage bool) bool {
	var states, warnings []string
	if role != stressSteady {
		warnings = []string{stressWarnWait, stressWarnLock} // the warnings that a cancel or a termination can cause
	}
	if role == stressCanceled {
		states = []string{"57014"}
	}
	if outage {
		states = []string{"57014", "55000", "40003"}
		warnings = []string{stressWarnWait, stressWarnLock, stressWarnWrites}
	}

	for _, w := range o.warnings {
		if !slices.ContainsFunc(warnings, func(prefix string) bool { return strings.HasPrefix(w, prefix) }) {
			return false
		}
	}
	if o.disconnected { // the client may see the connection reset before the 57P01 error
		return role == stressTerminated
	}
	return o.err == nil || o.failedWith(states...)
}

// checkOutcomes checks the errors and warnings of a phase, and adds its outcomes to the totals.
func (s *stressRun) checkOutcomes(p *stressPhase) {
	for _, c := range s.clients {
		allowed := func(o stressOutcome) bool { return stressAllowed(o, c.role, p.outage.Load()) }
		if wrong := slices.DeleteFunc(slices.Clone(c.outcomes), allowed); len(wrong) > 0 {
			s.t.Errorf("%s (outage: %v): %s has %d unexpected outcomes, first the error %v and the warnings %q in a %q job",
				p.name, p.outage.Load(), c.name, len(wrong), wrong[0].err, wrong[0].warnings, wrong[0].kind)
		}

		s.total.transactions += len(c.outcomes)
		switch c.role {
		case stressSteady:
			s.total.outageErrors += len(c.outcomes) - c.count(stressOutcome.succeeded)
		case stressCanceled:
			s.total.cancels += c.count(stressOutcome.canceled)
			if !p.outage.Load() {
				s.total.canceledCommits += c.count(stressOutcome.stoppedWaiting)
			}
		case stressTerminated:
			s.total.terminations += c.count(stressOutcome.terminated)
		}
	}
}

// awaitNoLocks waits until neither the group nor PostgreSQL holds any lock. By then, the writes of all commits have
// been applied.
func (s *stressRun) awaitNoLocks(p *stressPhase) {
	poll.For(s.t, p.name+": all locks are released", func() error {
		if n := value(s.t, s.admins[0], "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory'"); n != "0" {
			return fmt.Errorf("PostgreSQL has %s advisory locks", n)
		}

		var list struct{ Locks []any }
		if err := s.node.Client().Locks(s.t.Context(), true, &list); err != nil {
			return err
		}
		if len(list.Locks) > 0 {
			return fmt.Errorf("the group has the locks %v", list.Locks)
		}
		return nil
	})
}

// stressRow is a row of the "counted" table: a counter value that a committed transaction has written.
type stressRow struct {
	ID    int64
	Kind  string
	Value int64
}

// checkCounters compares each counter with the values that the committed transactions of both databases have recorded.
func (s *stressRun) checkCounters(p *stressPhase) {
	outcomes := map[int64]stressOutcome{}
	for _, c := range s.clients {
		for _, o := range c.outcomes {
			outcomes[o.id] = o
		}
	}

	var rows []stressRow
	for _, admin := range s.admins {
		result, _ := admin.Query(s.t.Context(), "DELETE FROM counted RETURNING *")
		more, err := pgx.CollectRows(result, pgx.RowToStructByPos[stressRow])
		if err != nil {
			s.t.Fatal(err)
		}
		rows = append(rows, more...)
	}

	for _, kind := range []string{"commit", "set", "add"} {
		key := p.name + "/" + kind
		latest := value(s.t, s.admins[0], "coalesce(raftable('"+key+"', timeout_ms => 240000), '0')")
		final, err := strconv.ParseInt(latest, 10, 64)
		if err != nil {
			s.t.Fatal(err)
		}

		writers := map[int64][]stressOutcome{} // transactions by the counter value that they recorded
		for _, row := range rows {
			if row.Kind == kind {
				writers[row.Value] = append(writers[row.Value], outcomes[row.ID])
			}
		}
		if kind == "commit" {
			err = s.checkCommitCounter(p, final, writers)
		} else {
			err = stressCheckImmediateCounter(kind, final, writers, outcomes)
		}
		if err != nil {
			s.t.Errorf("the counter %q ends at %d, but %v", key, final, err)
		}
	}
}

// checkCommitCounter checks the counter that is incremented with raftable_on_commit. Each value from 1 to its final
// value must have been written by exactly one committed transaction, even with cancels and terminations. A commit may
// lose its write only in an outage of the node, and only if its client got a warning or was disconnected.
func (s *stressRun) checkCommitCounter(p *stressPhase, final int64, writers map[int64][]stressOutcome) error {
	mayBeLost := func(o stressOutcome) bool {
		return p.outage.Load() && (o.disconnected || o.stoppedWaiting() || o.warned(stressWarnWrites))
	}

	for n := int64(1); n <= final; n++ {
		if len(writers[n]) == 0 {
			return fmt.Errorf("no committed transaction has written %d", n)
		}
	}
	for n, all := range writers {
		applied := 0
		if n <= final {
			applied = 1
		}
		if certain := slices.DeleteFunc(slices.Clone(all), mayBeLost); len(certain) > applied {
			return fmt.Errorf("these committed transactions have written %d: %+v", n, certain)
		}
		s.total.lostWrites += len(all) - applied
	}
	return nil
}

// stressCheckImmediateCounter checks a counter whose increments take effect immediately, and so survive a rollback.
// Each transaction records the counter's new value in a row. No two committed transactions may have recorded the same
// value. The final value may exceed the number of committed transactions by at most the number of failed ones.
func stressCheckImmediateCounter(
	kind string, final int64, writers map[int64][]stressOutcome, outcomes map[int64]stressOutcome,
) error {
	for n, all := range writers {
		if len(all) > 1 || n > final {
			return fmt.Errorf("these committed transactions have written %d: %+v", n, all)
		}
	}

	failed := 0
	for _, o := range outcomes {
		if o.kind == kind && o.err != nil {
			failed++
		}
	}
	if final > int64(len(writers)+failed) {
		return fmt.Errorf("only %d transactions have committed, and %d have failed", len(writers), failed)
	}
	return nil
}

// stressUsage is the resource usage of an idle backend.
type stressUsage struct {
	Descriptors   int
	Mappings      int
	TableMappings int // mappings of the table's current file or of a replaced one
	DataKiB       int // size of the heap and other private memory
}

// stressUsageQuery returns a stressUsage. The backend reads its own files in /proc, which even root may not read in a
// container. Unlike pg_backend_memory_contexts, they exist in all versions, and include the memory of the C library.
const stressUsageQuery = `
SELECT (SELECT count(*) FROM pg_ls_dir('/proc/self/fd')), count(*), count(*) FILTER (WHERE strpos(line, $1) > 0),
	substring(pg_read_file('/proc/self/status', 0, 100000) FROM 'VmData:\s*(\d+)')::int
FROM unnest(string_to_array(pg_read_file('/proc/self/maps', 0, 10000000), E'\n')) AS line`

// A backend may grow by this much before the test reports a leak. PostgreSQL opens files and fills caches on demand,
// and malloc keeps some free memory.
const (
	stressSpareDescriptors = 10
	stressSpareMappings    = 10
	stressSpareKiB         = 1024
)

// checkGrowth checks for leaks: the node and the long-lived backends must stay within a small margin of their initial
// resource usage.
func (s *stressRun) checkGrowth(p *stressPhase) {
	for _, c := range s.clients {
		if c.role == stressTerminated {
			continue
		}

		now := s.usage(c)
		if c.baseline == nil {
			c.baseline = &now
		}
		grown := now.Descriptors > c.baseline.Descriptors+stressSpareDescriptors ||
			now.Mappings > c.baseline.Mappings+stressSpareMappings || now.DataKiB > c.baseline.DataKiB+stressSpareKiB
		if grown {
			s.t.Errorf("%s: the backend of %s has grown from %+v to %+v", p.name, c.name, *c.baseline, now)
		}
		if now.TableMappings > 0 {
			s.t.Errorf("%s: the idle backend of %s has %d mappings of the table", p.name, c.name, now.TableMappings)
		}
	}
	if s.t.Failed() {
		return
	}

	poll.For(s.t, p.name+": the node closes its descriptors", func() error {
		if n := s.countNodeDescriptors(); n > s.nodeDescriptors+stressSpareDescriptors {
			return fmt.Errorf("it has %d, and had %d at the beginning", n, s.nodeDescriptors)
		}
		return nil
	})
}

// usage returns the resource usage of a client's backend. The client must have stopped.
func (s *stressRun) usage(c *stressClient) stressUsage {
	result, _ := c.conn.Query(s.t.Context(), stressUsageQuery, pgx.QueryExecModeExec, s.node.ShmPath())
	usage, err := pgx.CollectExactlyOneRow(result, pgx.RowToStructByPos[stressUsage])
	if err != nil {
		s.t.Fatalf("%s: %v", c.name, err)
	}
	return usage
}

// countNodeDescriptors returns the number of the node's descriptors. It omits the files of the Raft log, which the node
// keeps open until a snapshot lets it remove them. A removed file counts, because its name ends in "(deleted)".
func (s *stressRun) countNodeDescriptors() (n int) {
	dir := fmt.Sprintf("/proc/%d/fd/", s.node.Pid())
	entries, err := os.ReadDir(dir)
	if err != nil {
		s.t.Fatal(err)
	}
	for _, entry := range entries {
		if target, err := os.Readlink(dir + entry.Name()); err == nil && !strings.HasSuffix(target, ".log") {
			n++
		}
	}
	return n
}
