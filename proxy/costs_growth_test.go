package proxy

import (
	"context"
	"fmt"
	"runtime"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/raftproxy/raftproxy/internal/change"
	"github.com/raftproxy/raftproxy/internal/postgres/pgwire"
	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/testing/wiretest"
	"github.com/raftproxy/raftproxy/sqlrewrite"
)

// checkedTable is a table that counts the writes that are passed to CheckCommit.
type checkedTable struct {
	*wiretest.Table
	total, most atomic.Int64
}

func (c *checkedTable) CheckCommit(ctx context.Context, writes []change.Pair) error {
	c.total.Add(int64(len(writes)))
	c.most.Store(max(c.most.Load(), int64(len(writes))))
	return c.Table.CheckCommit(ctx, writes)
}

func TestOnCommitCost(t *testing.T) {
	t.Parallel()
	const n = 500
	table := &checkedTable{Table: wiretest.NewTable()}
	_, addr := startProxy(t, Config{Upstream: sharedPostgres(t).Addr(), Table: table})
	w := dialWire(t, addr)

	w.expect("BEGIN;"+strings.Repeat(writeK+";", n)+"SAVEPOINT s", "Z T")
	if total, most := table.total.Load(), table.most.Load(); total > 12*n || most < n*7/8 {
		t.Errorf("%d calls check %d writes, and at most %d together; want at most %d, and at least %d together",
			n, total, most, 12*n, n*7/8)
	}

	const large = "SELECT raftable_on_commit('k', repeat('x', 600000))"
	w.expect("SELECT raftable_on_commit(repeat('k', 513), '')", "Z E")
	w.expect("ROLLBACK TO s;"+large, "Z T")
	w.expect("ROLLBACK TO s;"+large, "Z T")
	w.expect(large, change.ErrTooManyWrites.State)
}

// TestRecheckCost checks that the proxy queries the server's list of prepared statements at most five times for a batch
// of 50 statements, after a DO block has replaced one of them.
func TestRecheckCost(t *testing.T) {
	t.Parallel()
	rig := newTxRig(t)
	end := rawMessage('S', "")
	w := dialWire(t, rig.addr)
	var all []byte
	for i := range 50 {
		w.succeed(join(pgwire.NewParse("s"+itoa(i), "SELECT raftable('k') AS é"), end))
		all = join(all, bindTo("", "s"+itoa(i)), executeOf(""))
	}
	w.expect("DO 'BEGIN DEALLOCATE s40; PREPARE s40 AS SELECT 42; END'", "C DO")

	rig.relay.take()
	said := strings.Join(w.request(join(all, end)), "\n")
	lists := 0
	for _, msg := range rig.relay.take() {
		if strings.Contains(msg, "pg_prepared_statement") {
			lists++
		}
	}
	if lists > 5 || strings.Count(said, "SELECT 1") != 50 || strings.Count(said, "42") != 1 {
		t.Errorf("%d queries list the statements, want at most 5; want 50 results, one of them 42, in\n%s", lists, said)
	}
}

// TestExecutionSearch checks that executesAt reads a logarithmic number of entries. To find out which entries it reads,
// the test makes each entry in turn the only match.
func TestExecutionSearch(t *testing.T) {
	const n = 1000
	p := &program{executions: make([]sqlrewrite.Execution, n)}
	read := 0
	for i := range p.executions {
		p.executions[i].Start = n
		if p.executesAt(n) {
			read++
		}
		p.executions[i].Start = i
	}
	if read == 0 || read > 11 {
		t.Errorf("a search reads %d of %d entries, want 1 to 11", read, n)
	}
}

func TestChannelsForKey(t *testing.T) {
	var x channelIndex
	for i := range 1000 {
		x.add(&channel{prefix: fmt.Appendf(nil, "u/%d", i)})
	}

	gone, kept := &channel{}, &channel{}
	x.add(gone)
	x.add(kept)
	x.remove(gone)

	for key, want := range map[string][]string{
		"":        {""},
		"other":   {""},
		"u/1":     {"", "u/1"},
		"u/123/x": {"", "u/1", "u/12", "u/123"},
	} {
		var got []string
		for _, same := range x.matches([]byte(key)) {
			for c := range same {
				got = append(got, string(c.prefix))
				if len(c.prefix) == 0 && c != kept {
					t.Errorf("the removed channel is visited for %q", key)
				}
			}
		}
		if !slices.Equal(got, want) {
			t.Errorf("the channels %q are visited for %q, want %q", got, key, want)
		}
	}
}

// pausedUnlock is a table whose Unlock waits until the test ends.
type pausedUnlock struct {
	*wiretest.Table
	begun, resume chan struct{}
}

func (p *pausedUnlock) Unlock(uint64, ...string) {
	p.begun <- struct{}{}
	<-p.resume
}

// TestManyLocks checks that locks that a transaction already holds cause no further advisory lock queries, and that
// releasing many locks does not block the event loop.
func TestManyLocks(t *testing.T) {
	table := &pausedUnlock{wiretest.NewTable(), make(chan struct{}, 1), make(chan struct{})}
	defer close(table.resume)
	relay := startRecorder(t, pgtest.New(t, pgtest.Options{}).Addr())
	_, addr := startProxy(t, Config{Upstream: relay.addr(), Table: table})
	w := dialWire(t, addr)

	const locks = "SELECT raftable_lock('l' || g) FROM generate_series(1, 1000) g"
	w.succeed(query("BEGIN;" + locks))
	relay.take()
	w.succeed(query(locks))
	if n := strings.Count(strings.Join(relay.take(), ""), "advisory"); n > 0 {
		t.Errorf("%d queries acquire locks that the transaction holds", n)
	}

	w.send(query("COMMIT"))
	<-table.begun
	// Open enough sessions to reach every event loop. None may be blocked by the paused Unlock.
	for range runtime.GOMAXPROCS(0) {
		dialWire(t, addr).expect("SELECT 1", "Z I")
	}
}
