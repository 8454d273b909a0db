package proxy

import (
	"context"
	"fmt"
	"strconv"
	"strings"
	"testing"

	"github.com/raftproxy/raftproxy/internal/testing/wiretest"
)

// TestChangesOnStaleNode checks that raftable_changes() fails with 55000 on a stale node (one that may lack the group's
// latest changes) if its wait ends without a change. It must succeed if it finds a change, or if it has no timeout and
// so does not wait.
func TestChangesOnStaleNode(t *testing.T) {
	t.Parallel()
	pg := sharedPostgres(t)
	table := wiretest.NewTable()
	_, addr := startProxy(t, Config{Upstream: pg.Addr(), Table: table, Logger: testLogger(t)})
	w := dialWire(t, addr)
	table.Revision() // makes the table record its changes from now on
	table.Put("app/a", "1")
	table.Put("other", "2")

	table.SetStale(true)
	const waits = "SELECT count(key) FROM raftable_changes(1, 'app/', 20)"
	w.expect(waits, `C="55000"`)
	w.expect("SELECT count(key) FROM raftable_changes(NULL, 'none/', 20)", `C="55000"`)
	w.expect("SELECT count(key) FROM raftable_changes(1, 'app/')", `D "0"`)
	w.expect("SELECT count(key) FROM raftable_changes(0, 'app/', 20)", `D "1"`)
	w.expect("SELECT raftable('app/a')", `D "1"`)

	table.SetStale(false)
	w.expect(waits, `D "0"`)
}

// TestListenOnStaleNode checks that each LISTEN channel gets one "stale" notification for each period in which the node
// may lack the group's latest changes. The notifications of the changes before that period must arrive first.
func TestListenOnStaleNode(t *testing.T) {
	t.Parallel()
	pg := sharedPostgres(t)
	table := wiretest.NewTable()
	_, addr := startProxy(t, Config{Upstream: pg.Addr(), Table: table, Logger: testLogger(t)})
	w := dialWire(t, addr)

	const app = "raftable:app/"
	const late = "raftable:late/"
	const stale = `"lost":true,"stale":true`
	const changed = `"key":"app/a","value":"1"`
	hears := func(channel string, revision int, rest string) {
		t.Helper()
		want := "A " + strconv.Quote(fmt.Sprintf("%s\x00{\"revision\":%d,%s}\x00", channel, revision, rest))
		if got := w.run(&script{lines: []string{"> wait 1"}}); len(got) != 1 || got[0] != want {
			t.Fatalf("the client got %q, want %q", got, want)
		}
	}

	w.expect(`LISTEN "raftable:app/"`, "C LISTEN\nZ I")
	table.Put("other", "1")
	table.SetStale(true)
	hears(app, 1, stale)
	w.expect(`LISTEN "raftable:late/"`, "C LISTEN\nZ I") // the node is already stale
	hears(late, 1, stale)
	w.expect(`UNLISTEN "raftable:late/"`, "C UNLISTEN\nZ I")
	table.SetStale(false)
	table.Put("app/a", "1")
	hears(app, 2, changed)

	// If the node becomes stale and recovers while the client is in a transaction, the client gets no "stale"
	// notification.
	w.expect("BEGIN", "Z T")
	table.SetStale(true)
	table.SetStale(false)
	w.expect("COMMIT", "C COMMIT\nZ I")
	table.Put("app/a", "1")
	hears(app, 3, changed)

	// The node recovers and becomes stale again during one transaction. After the commit, the client must be told of
	// the new stale period, although the node was also stale before the transaction.
	table.SetStale(true)
	hears(app, 3, stale)
	w.expect("BEGIN", "Z T")
	table.SetStale(false)
	table.Put("app/a", "1")
	table.SetStale(true)
	w.expect("COMMIT", "C COMMIT\nZ I")
	hears(app, 4, changed)
	hears(app, 4, stale)
}

// steppedTable is a table whose Changed receives from steps when it begins, and again before it returns.
type steppedTable struct {
	*wiretest.Table
	steps chan struct{}
}

func (s *steppedTable) Changed(ctx context.Context, since uint64) error {
	<-s.steps
	err := s.Table.Changed(ctx, since)
	<-s.steps
	return err
}

// TestStaleFollowsBacklog checks the position of the "stale" notification while the proxy is behind the table. It must
// wait for the changes before the stale period, but not for later changes, which may never stop.
func TestStaleFollowsBacklog(t *testing.T) {
	t.Parallel()
	table := &steppedTable{Table: wiretest.NewTable(), steps: make(chan struct{})}
	defer close(table.steps)
	_, addr := startProxy(t, Config{Upstream: sharedPostgres(t).Addr(), Table: table, Logger: testLogger(t)})
	w := dialWire(t, addr)

	putOthers := func(rounds int) {
		for range rounds * keysPerRound {
			table.Put("other", "1")
		}
	}
	runRound := func() {
		table.steps <- struct{}{}
		table.steps <- struct{}{}
	}
	expectSilence := func() {
		t.Helper()
		// A session looks for notifications whenever it becomes idle, so the second query would reveal them.
		if got := w.ask("SELECT 1") + w.ask("SELECT 1"); strings.Contains(got, "raftable:") {
			t.Fatalf("the client got\n%s\nwant no notification", got)
		}
	}

	w.expect(`LISTEN "raftable:app/"`, "C LISTEN\nZ I")
	table.steps <- struct{}{}
	putOthers(1)
	table.Put("app/a", "1")
	table.SetStale(true)
	expectSilence()
	runRound()
	expectSilence()

	putOthers(2)
	runRound()
	got := w.run(&script{lines: []string{"> wait 2"}})
	if len(got) != 2 || !strings.Contains(got[0], "app/a") || !strings.Contains(got[1], "stale") {
		t.Errorf("the client got %q, want the change, and then the stale notification", got)
	}
}
