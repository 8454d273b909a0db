package extension

import (
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"os"
	"strings"
	"sync"
	"testing"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/testing/e2e"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/poll"
)

// lateResponses is a relay to PostgreSQL. While it is held, it keeps back the responses from a COMMIT on.
type lateResponses struct{ held sync.RWMutex }

func (r *lateResponses) listen(t *testing.T, server func() string) (address string) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = l.Close() })
	go func() {
		for {
			node, err := l.Accept()
			if err != nil {
				return
			}
			go r.forward(node, server())
		}
	}()
	return l.Addr().String()
}

func (r *lateResponses) forward(node net.Conn, address string) {
	defer node.Close()
	server, err := net.Dial("tcp", address)
	if err != nil {
		return
	}
	go func() {
		defer server.Close()
		_, _ = io.Copy(server, node)
	}()

	buffer := make([]byte, 64<<10)
	for {
		n, err := server.Read(buffer)
		if strings.Contains(string(buffer[:n]), "COMMIT\x00") {
			r.held.RLock()
			r.held.RUnlock() //nolint:staticcheck // it only waits
		}
		if _, failed := node.Write(buffer[:n]); err != nil || failed != nil {
			return
		}
	}
}

// orderRig is a group of three nodes with one server, whose extension uses the node near. The node slow reaches the
// server through late.
type orderRig struct {
	near, slow, other *group.Node
	late              *lateResponses
}

// TestCommitOrder checks that keys follow their rows, for the calls of clients and of triggers.
func TestCommitOrder(t *testing.T) {
	t.Parallel()
	need.CI(t)
	r := orderRig{late: &lateResponses{}}
	options := group.Options{Nodes: 3, OneServer: true, Postgres: pgtest.Options{Programs: serverWithExtension(t)}}
	g := startGroup(t, options, e2e.PatientSets, func(n *group.Node) []string {
		if n.ID != 2 {
			return nil
		}
		return []string{"--upstream", r.late.listen(t, n.Postgres.Addr)}
	})
	r.near, r.slow, r.other = g.Nodes()[0], g.Nodes()[1], g.Nodes()[2]
	ask(t, r.near.Postgres.URL(), "ALTER DATABASE postgres SET raftable.segment = '"+r.near.ShmPath()+"'")
	do(t, connect(t, r.near), `CREATE EXTENSION raftable;
		CREATE TABLE plain AS SELECT 0 AS v;
		CREATE FUNCTION put(k text, v text) RETURNS void LANGUAGE plpgsql AS 'BEGIN PERFORM raftable_on_commit(k, v); END'`)
	do(t, connect(t, r.near), documentedSQL(t, "recipes.md", "## Mirror a table"))

	t.Run("slow node", r.testSlowNode)
	t.Run("clients and triggers", r.testClientsAndTriggers)
	t.Run("deferred constraints", r.testDeferredConstraints)
	t.Run("repair", r.testRepair)
	t.Run("killed node", r.testKilledNode)
}

// documentedSQL returns the first block of SQL after a heading of the manual.
func documentedSQL(t *testing.T, page, heading string) string {
	text, err := os.ReadFile("../../../docs/" + page)
	if err != nil {
		t.Fatal(err)
	}
	_, block, _ := strings.Cut(string(text), heading+"\n")
	_, block, _ = strings.Cut(block, "```sql\n")
	block, _, _ = strings.Cut(block, "```")
	return block
}

// metric returns the value of a metric without labels.
func metric(t *testing.T, n *group.Node, name string) (value int) {
	_, page := e2e.HTTPGet(t, n, "/metrics")
	_, rest, _ := strings.Cut(page, "\nraftproxy_"+name+" ")
	if _, err := fmt.Sscan(rest, &value); err != nil {
		t.Fatalf("%s: %v", name, err)
	}
	return value
}

// commitLate sets the row of the table plain and the key through the slow node. It returns when PostgreSQL has
// committed. The node learns that only after r.late.held is unlocked.
func (r orderRig) commitLate(t *testing.T, key string, v int) (done <-chan error) {
	c := connectTo(t, r.slow.URL())
	do(t, c, fmt.Sprintf("BEGIN; UPDATE plain SET v = %d RETURNING raftable_on_commit('%s', v::text)", v, key))
	r.late.held.Lock()
	result := make(chan error, 1)
	go func() { _, err := c.Exec(t.Context(), "COMMIT"); result <- err }()
	awaitValue(t, connect(t, r.near), "SELECT v FROM plain", fmt.Sprint(v))
	return result
}

func (r orderRig) testSlowNode(t *testing.T) {
	for i, second := range []struct {
		waitsOn *group.Node
		call    string
	}{
		{r.other, "raftable_on_commit('slow', v::text)"},
		{r.near, "put('slow', v::text)"},
		{r.near, "put('slow', 'trigger'), raftable_on_commit('slow', v::text)"},
	} {
		c := sessionAt(t, r.other.URL())
		first := r.commitLate(t, "slow", 2*i+1)
		done := make(chan error, 1)
		go func() {
			_, err := c.Exec(t.Context(), fmt.Sprintf("UPDATE plain SET v = %d RETURNING %s", 2*i+2, second.call))
			done <- err
		}()
		poll.Until(t, "the second commit has reached its node", func() bool {
			return len(done) > 0 || metric(t, second.waitsOn, "commits_pending") > 0
		})

		r.late.held.Unlock()
		if err := errors.Join(<-first, <-done); err != nil || len(c.warnings) > 0 {
			t.Fatalf("%s: got %v and the warnings %q", second.call, err, c.warnings)
		}
		wantValue(t, c.Conn, "raftable('slow', timeout_ms => 60000)", fmt.Sprint(2*i+2))
	}
}

// testClientsAndTriggers lets clients and the documented trigger share keys in all combinations. If tickets waited for
// each other in a cycle, one of them would be taken over.
func (r orderRig) testClientsAndTriggers(t *testing.T) {
	c := connectTo(t, r.near.URL())
	do(t, c, "INSERT INTO flags SELECT generate_series(1, 3)::text, '0'")
	since := value(t, c, "SELECT max(revision) FROM raftable_changes()")

	const update = "UPDATE flags SET value = (value::int + 1)::text WHERE name = '%d' RETURNING "
	forms := []string{
		update + "put('all', 'trigger')",
		update + "raftable_on_commit('copy/' || name, value), raftable_on_commit('all', 'client')",
		update + "put('all', 'trigger'), raftable_on_commit('copy/' || name, value)",
		"SELECT raftable_on_commit('all', 'client'), put('any/%d', 'trigger')",
	}
	var clients sync.WaitGroup
	for i, url := range []string{r.near.URL(), r.slow.URL(), r.other.URL(), r.other.URL(), r.near.Postgres.URL()} {
		s := sessionAt(t, url)
		rnd := rand.New(rand.NewPCG(need.Seed(t), uint64(i)))
		clients.Go(func() {
			for range 60 {
				sql := fmt.Sprintf(forms[rnd.IntN(len(forms))], 1+rnd.IntN(3))
				if _, err := s.Exec(t.Context(), sql); err != nil || len(s.warnings) > 0 {
					t.Errorf("%s: got %v and the warnings %q", sql, err, s.warnings)
					return
				}
			}
		})
	}
	clients.Wait()

	do(t, c, "SET raftable.consistency = linearizable")
	wantValue(t, c, `SELECT count(*) FILTER (WHERE value::int <= before::int) || ' of ' || (count(*) > 100) FROM (
		SELECT value, lag(value) OVER (PARTITION BY key ORDER BY revision) AS before FROM raftable_changes(`+since+`)
		WHERE key LIKE 'flag/%' OR key LIKE 'copy/%') AS changes`, "0 of true")
	do(t, c, "UPDATE flags SET name = 'renamed' WHERE name = '1'; DELETE FROM flags WHERE name = '2'")
	r.wantMirror(t)
	r.wantTakeovers(t, 0)
}

func (r orderRig) wantMirror(t *testing.T) {
	t.Helper()
	c := connectTo(t, r.near.URL())
	do(t, c, "SET raftable.consistency = linearizable")
	wantValue(t, c, "SELECT string_agg(key || '=' || value, ' ' ORDER BY key) FROM raftable() WHERE key LIKE 'flag/%'",
		value(t, c, "SELECT string_agg('flag/' || name || '=' || value, ' ' ORDER BY name) FROM flags"))
}

func (r orderRig) wantTakeovers(t *testing.T, want int) {
	t.Helper()
	poll.For(t, "the takeovers are counted", func() error {
		const name = "commits_taken_over_total"
		if got := metric(t, r.near, name) + metric(t, r.other, name); got != want {
			return fmt.Errorf("got %d, want %d", got, want)
		}
		return nil
	})
}

// testDeferredConstraints checks that deferred constraints are only checked by the commit, and that a commit which
// fails after its ticket leaves no ticket.
func (r orderRig) testDeferredConstraints(t *testing.T) {
	s := sessionAt(t, r.other.URL())
	do(t, s.Conn, `CREATE TABLE head (id int PRIMARY KEY); CREATE TABLE line (head int REFERENCES head INITIALLY DEFERRED);
		CREATE TABLE cart (id int);
		CREATE FUNCTION checkout() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
			INSERT INTO line VALUES (NEW.id); INSERT INTO head VALUES (NEW.id); RETURN NULL; END $$;
		CREATE CONSTRAINT TRIGGER c AFTER INSERT ON cart INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION checkout()`)
	wantFailure(t, s.Conn, "INSERT INTO line VALUES (9) RETURNING raftable_on_commit('cart', 'failed')", "23503")

	a, b := connect(t, r.near), connect(t, r.near) // PostgreSQL detects this conflict after the extension's ticket
	const skew = "BEGIN ISOLATION LEVEL SERIALIZABLE; INSERT INTO plain SELECT count(*) FROM plain; SELECT put('cart', '')"
	do(t, a, skew)
	do(t, b, skew)
	do(t, a, "COMMIT")
	wantFailure(t, b, "COMMIT", "40001")
	do(t, a, "DELETE FROM plain; INSERT INTO plain VALUES (0)")

	do(t, s.Conn, "INSERT INTO cart VALUES (1) RETURNING raftable_on_commit('cart', id::text)")
	wantValue(t, s.Conn, "raftable('cart')", "1")
	r.wantTakeovers(t, 0)
}

// testRepair runs the runbook's statements on keys that are stale, missing, and left over.
func (r orderRig) testRepair(t *testing.T) {
	c := connectTo(t, r.other.URL())
	do(t, c, "INSERT INTO flags VALUES ('stale', 'new'), ('missing', 'new')")
	do(t, c, "SELECT raftable('flag/stale', 'old'), raftable('flag/missing', NULL), raftable('flag/deleted', 'old')")
	do(t, c, documentedSQL(t, "runbooks.md", "### Keys may differ from their rows"))
	r.wantMirror(t)
}

// testKilledNode kills a node after PostgreSQL's commit. Another node must log the key, and later writes must continue.
func (r orderRig) testKilledNode(t *testing.T) {
	done := r.commitLate(t, "in/doubt", 100)
	if err := r.slow.Kill(); err != nil {
		t.Fatal(err)
	}
	r.late.held.Unlock()
	if <-done == nil {
		t.Error("the client was told that the commit has succeeded")
	}

	r.wantTakeovers(t, 1)
	poll.Until(t, "a log names the key", func() bool { return strings.Contains(r.near.Log()+r.other.Log(), "in/doubt") })
	e2e.WaitForOutput(t, r.other.URL(), "SELECT raftable_on_commit('in/doubt', 'later')", "")
	e2e.WaitForOutput(t, r.near.URL(), "SELECT raftable('in/doubt')", "later")
}
