package locks

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/testing/e2e"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/poll"
)

var (
	turnsGoal = flag.Int("turns", 0,
		"how many turns TestTurns takes under a lock, while it repeats the faults; 0 for each fault once")
)

// fencedFile contains a number and the highest token that has accessed it. It refuses smaller tokens, so a holder that
// was suspended cannot change it after losing the lock.
type fencedFile struct {
	path  string
	mu    sync.Mutex   // held during each access
	added atomic.Int64 // number of increments
}

var errOvertaken = errors.New("a client with a larger token has accessed the file")

func (f *fencedFile) access(token int64, change func(number int) int) error {
	f.mu.Lock()
	defer f.mu.Unlock()

	b, err := os.ReadFile(f.path)
	if err != nil && !os.IsNotExist(err) {
		return err
	}
	var newest int64
	var number int
	if len(b) > 0 {
		if _, err := fmt.Sscan(string(b), &newest, &number); err != nil {
			return err
		}
	}

	if token < newest {
		return errOvertaken
	}
	return os.WriteFile(f.path, fmt.Appendln(nil, token, change(number)), 0o600)
}

func (f *fencedFile) read(token int64) (number int, err error) {
	err = f.access(token, func(n int) int { number = n; return n })
	return number, err
}

// add increments the number with a separate read and write. Between the two, only the lock or the check of the fencing
// token keeps other clients from changing the number.
func (f *fencedFile) add(token int64) error {
	number, err := f.read(token)
	if err == nil {
		err = f.access(token, func(int) int { return number + 1 })
	}
	if err == nil {
		f.added.Add(1)
	}
	return err
}

// check verifies that the number in the file equals the count of successful increments, so that none was lost.
func (f *fencedFile) check(t *testing.T, what string) {
	t.Helper()
	number, err := f.read(1<<63 - 1)
	if err != nil || int64(number) != f.added.Load() {
		t.Errorf("%s: the number is %d, want %d, one for each turn (%v)", what, number, f.added.Load(), err)
	}
	t.Logf("%s: %d turns", what, number)
}

// ending describes one way in which a client finishes a transaction after it has acquired its lock.
type ending struct {
	savepoint  bool   // a savepoint precedes the lock
	statements string // one query string per line; %s stands for the work, %d for a random number
	pipeline   bool   // sends the statements as a pipeline with a single Sync
	reset      bool   // resets the client's connection during the last query string
}

// endings lists the ways in which TestTurns finishes a transaction. They matter because PostgreSQL may complete a query
// string that ends with COMMIT after the client or its node has gone.
var endings = []ending{
	{statements: "%s\nCOMMIT"},
	{statements: "SELECT pg_sleep(0.2); %s; COMMIT"},
	{statements: "SELECT pg_sleep(0.2); %s; COMMIT", reset: true},
	{statements: "%s; SELECT pg_sleep(0.1); PREPARE TRANSACTION '%d'"},
	{statements: "ROLLBACK TO s; SELECT pg_sleep(0.2); %s; COMMIT", savepoint: true},
	{statements: "ROLLBACK TO s; SELECT pg_sleep(0.2); %s; COMMIT", savepoint: true, pipeline: true},
	{statements: "ROLLBACK TO s\nSELECT pg_sleep(0.2); %s; COMMIT", savepoint: true},
	{statements: "ROLLBACK TO s; SELECT 1\nSELECT pg_sleep(0.2); %s; COMMIT", savepoint: true, reset: true},
}

// end runs the statements. It returns an error unless the transaction is committed.
func (w ending) end(ctx context.Context, r *rand.Rand, conn *pgconn.PgConn, work string) error {
	lines := strings.Split(w.statements, "\n")
	for i, sql := range lines {
		sql = strings.ReplaceAll(strings.ReplaceAll(sql, "%s", work), "%d", fmt.Sprint(r.Int64()))
		if w.reset && i == len(lines)-1 {
			client, err := sendQuery(conn, sql)
			if err != nil {
				return err
			}
			time.Sleep(time.Duration(r.IntN(250)) * time.Millisecond) // reset before, during or after the query
			return errors.Join(errReset, client.SetLinger(0), client.Close())
		}

		if !w.pipeline {
			if _, err := conn.Exec(ctx, sql).ReadAll(); err != nil {
				return err
			}
			continue
		}

		batch := &pgconn.Batch{}
		for statement := range strings.SplitSeq(sql, ";") {
			batch.ExecParams(statement, nil, nil, nil, nil)
		}
		if _, err := conn.ExecBatch(ctx, batch).ReadAll(); err != nil {
			return err
		}
	}
	return nil
}

var errReset = errors.New("the client has reset its connection")

// underLock increments the number in the file and the number in PostgreSQL in a transaction that holds the lock. The
// transaction must not commit after another one has acquired the lock.
func underLock(ctx context.Context, t *testing.T, r *rand.Rand, f *fencedFile, conn *pgx.Conn) error {
	w := endings[r.IntN(len(endings))]
	begin := "BEGIN"
	if w.savepoint {
		begin = "BEGIN; SAVEPOINT s"
	}
	if _, err := conn.PgConn().Exec(ctx, begin).ReadAll(); err != nil {
		return err
	}

	var token, number int64
	var began string
	if err := conn.QueryRow(ctx, "SELECT raftable_lock('number', 60000)").Scan(&token); err != nil {
		_, rollback := conn.Exec(ctx, "ROLLBACK")
		return errors.Join(err, rollback)
	}
	if err := conn.QueryRow(ctx, "SELECT n, clock_timestamp()::text FROM number").Scan(&number, &began); err != nil {
		return err
	}

	added := f.add(token)
	// The UPDATE stores the number that the SELECT above has read, plus one. That SELECT took no row lock, so an
	// increment would be lost if two transactions held the raftable lock at once.
	err := w.end(ctx, r, conn.PgConn(),
		fmt.Sprintf("INSERT INTO turns VALUES ('%s', clock_timestamp()); UPDATE number SET n = %d", began, number+1))
	if errors.Is(added, errOvertaken) && err == nil {
		t.Errorf("a transaction with the token %d was committed, although another client had its lock: %+v", token, w)
	}
	if strings.Contains(w.statements, "PREPARE") && e2e.StateOf(err) == "0A000" { // checkTurns requires this refusal
		return added
	}
	return errors.Join(added, err)
}

// checkTurns compares the number in PostgreSQL with the number of committed turns, and checks that no turns overlap.
func checkTurns(t *testing.T, url string) {
	t.Helper()
	const sql = "SELECT (SELECT n FROM number), count(*), count(*) FILTER (WHERE began < before) FROM (SELECT began, " +
		"max(ended) OVER (ORDER BY began ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING) AS before FROM turns) AS t"
	var number, turns, overlaps int
	_, err := fmt.Sscanf(e2e.MustPsql(t, url, sql), "%d|%d|%d", &number, &turns, &overlaps)
	if err != nil || number != turns || overlaps > 0 {
		t.Errorf("in PostgreSQL: %d after %d turns, %d of which overlap, %v", number, turns, overlaps, err)
	}
	if prepared := e2e.MustPsql(t, url, "SELECT gid FROM pg_prepared_xacts"); prepared != "" {
		t.Errorf("a transaction with the lock was prepared: %s", prepared)
	}
	t.Logf("in PostgreSQL: %d turns", turns)
}

// underLease tries to acquire a lease. If it succeeds, it increments the number in the file several times, and then
// releases the lease or lets it expire.
func underLease(ctx context.Context, t *testing.T, r *rand.Rand, f *fencedFile, conn *pgx.Conn) error {
	var token *int64
	if err := conn.QueryRow(ctx, "SELECT raftable_lease('leader', 'web', '2s')").Scan(&token); err != nil || token == nil {
		time.Sleep(20 * time.Millisecond) // pause before the next attempt to acquire the lease
		return err
	}

	for range 1 + r.IntN(20) {
		added := f.add(*token)
		var again *int64
		if err := conn.QueryRow(ctx, "SELECT raftable_lease('leader', 'web', '2s', $1)", *token).Scan(&again); err != nil {
			return err
		}
		if errors.Is(added, errOvertaken) && again != nil {
			t.Errorf("a lease with the token %d was renewed, although another client had it", *token)
		}
		if again == nil || added != nil {
			return added
		}
	}

	if r.IntN(2) == 0 {
		return nil
	}
	_, err := conn.Exec(ctx, "SELECT raftable_lease('leader', NULL, token => $1)", *token)
	return err
}

// TestTurns lets sessions on all nodes increment a number in a file and another one in PostgreSQL under a lock, while
// nodes are killed, terminated, suspended and cut off for longer than the lock's lease. No increment is lost, and no
// transaction commits after another one has acquired its lock.
func TestTurns(t *testing.T) {
	need.CI(t)
	t.Parallel()
	w := e2e.NewNetwork(t)
	g := e2e.NewGroup(t, group.Options{
		Nodes: 3, Plain: true, OneServer: true, Postgres: pgtest.Options{Config: []string{"max_prepared_transactions = 20"}},
		Args: func(n *group.Node) []string {
			return []string{"--raft-listen", w.ListenAddress(n), "--drain-timeout", "100ms"}
		},
	})

	server := g.Nodes()[0].Postgres.URL()
	for _, sql := range []string{
		"CREATE TABLE number AS SELECT 0 AS n", "CREATE TABLE turns (began timestamptz, ended timestamptz)",
		"CREATE DATABASE elsewhere",
	} {
		e2e.MustPsql(t, server, sql)
	}

	seed := need.Seed(t)

	locked := &fencedFile{path: filepath.Join(t.TempDir(), "locked")}
	leased := &fencedFile{path: filepath.Join(t.TempDir(), "leased")}
	ctx, stop := context.WithCancel(t.Context())
	var running sync.WaitGroup
	defer running.Wait()
	defer stop()

	for i := range 20 {
		f, turn := locked, underLock
		if i >= 15 {
			f, turn = leased, underLease
		}
		running.Go(func() { takeTurns(ctx, t, rand.New(rand.NewPCG(seed, uint64(i))), g.Nodes()[i%3], f, turn) })
	}

	more := func() {
		t.Helper()
		for _, f := range []*fencedFile{locked, leased} {
			goal := f.added.Load() + 20
			poll.For(t, "more turns", func() error {
				if n := f.added.Load(); n < goal {
					return fmt.Errorf("%s: %d of %d", f.path, n, goal)
				}
				return nil
			})
		}
		checkTurns(t, server)
	}

	nothing := func(*group.Node) error { return nil }
	faults := []struct {
		name       string
		begin, end func(*group.Node) error
	}{
		{"suspended", func(n *group.Node) error { return n.Signal(syscall.SIGSTOP) }, func(n *group.Node) error {
			return n.Signal(syscall.SIGCONT)
		}},
		{"killed", func(n *group.Node) error { return errors.Join(n.Kill(), n.Start(ctx)) }, nothing},
		{"cut off", func(n *group.Node) error { w.Isolated.Store(n.ID); return nil }, func(*group.Node) error {
			w.Isolated.Store(0)
			return nil
		}},
		{"terminated", func(n *group.Node) error { return errors.Join(n.Stop(), n.Start(ctx)) }, nothing},
	}

	more()
	backup := filepath.Join(t.TempDir(), "backup")
	if b := e2e.Run(t, nil, "backup", backup, "--admin", g.Nodes()[0].Admin); b.Code != 0 {
		t.Fatal(b.ErrOut)
	}

	r := rand.New(rand.NewPCG(seed, 1<<32))
	for i := 0; i < len(faults) || locked.added.Load() < int64(*turnsGoal); i++ {
		victim := g.Nodes()[r.IntN(3)]
		fault := faults[i%len(faults)]
		t.Logf("node %d is %s after %d turns", victim.ID, fault.name, locked.added.Load())
		loseLock(t, victim, g.After(victim), fault.begin, fault.end)
		more()
		if i%len(faults) == len(faults)-1 {
			replaceGroup(t, g, r.IntN(3), backup, i/len(faults)%2 == 0)
			more()
		}
	}

	stop()
	running.Wait()
	locked.check(t, "under a lock")
	leased.check(t, "under a lease")
	checkTurns(t, server)
}

// takeTurns calls the turn function repeatedly on a connection through node n, until ctx ends. It reconnects at random.
func takeTurns(
	ctx context.Context, t *testing.T, r *rand.Rand, n *group.Node, f *fencedFile,
	turn func(context.Context, *testing.T, *rand.Rand, *fencedFile, *pgx.Conn) error,
) {
	for ctx.Err() == nil {
		conn, err := pgx.Connect(ctx, n.URL())
		if err != nil {
			time.Sleep(20 * time.Millisecond) // pause before reconnecting
			continue
		}
		for ctx.Err() == nil && !conn.IsClosed() && r.IntN(100) > 0 {
			err := turn(ctx, t, r, f, conn)
			if err != nil && ctx.Err() == nil && e2e.WrongError(err) != "" &&
				!strings.Contains(err.Error(), "(SQLSTATE 55P03)") {
				t.Errorf("a turn through node %d got an unexpected error: %v", n.ID, err)
			}
		}
		_ = conn.Close(context.Background())
	}
}

// replaceGroup kills all nodes and begins a new group with the backup, or with the data of one node. The new group does
// not know the holders of the old one, whose transactions PostgreSQL may still execute.
func replaceGroup(t *testing.T, g *group.Group, first int, backup string, restore bool) {
	t.Helper()
	t.Logf("node %d begins a new group, from the backup: %t", first+1, restore)
	for _, n := range g.Nodes() {
		if err := n.Kill(); err != nil {
			t.Fatal(err)
		}
	}

	run := func(args ...string) {
		t.Helper()
		if r := e2e.Run(t, nil, args...); r.Code != 0 {
			t.Fatalf("%s failed: %s", args[0], r.ErrOut)
		}
	}

	n := g.Nodes()[first]
	if restore {
		if err := os.RemoveAll(n.DataDir()); err != nil {
			t.Fatal(err)
		}
		run(append([]string{"restore", backup}, n.Args()[1:]...)...)
	} else {
		run(append([]string{"recover", "--force-new-cluster", "--yes"}, n.Args()[1:]...)...)
	}
	if err := errors.Join(n.Start(t.Context()), n.WaitReady(t.Context())); err != nil {
		t.Fatal(err)
	}

	for _, other := range g.Nodes() {
		if other == n {
			continue
		}
		if err := errors.Join(os.RemoveAll(other.DataDir()), other.Start(t.Context())); err != nil {
			t.Fatal(err)
		}
		poll.For(t, "the new member listens", func() error {
			c, err := net.Dial("tcp", other.Raft)
			if err != nil {
				return err
			}
			return c.Close()
		})
		run("members", "add", fmt.Sprint(other.ID), "--admin", n.Admin)
		if err := other.WaitReady(t.Context()); err != nil {
			t.Fatal(err)
		}
	}
}

// loseLock checks that a transaction cannot commit after it has lost its lock. It takes a lock through node n, starts a
// fault with begin(n), and ends the fault with end(n) once a second transaction has the lock. The transactions use
// different databases, so only the lock's lease separates them, and no advisory lock in PostgreSQL.
func loseLock(t *testing.T, n, other *group.Node, begin, end func(*group.Node) error) {
	t.Helper()
	lock := func(url string) (e2e.Session, string) {
		t.Helper()
		s := e2e.ConnectTo(t, url)
		return s, s.Run("BEGIN; SELECT raftable_lock('fault', 80000)")
	}

	a, first := lock(strings.Replace(n.URL(), "/postgres?", "/elsewhere?", 1))
	if err := begin(n); err != nil {
		t.Fatal(err)
	}
	b, second := lock(other.URL())
	if len(first) > len(second) || (len(first) == len(second) && first >= second) {
		t.Errorf("the second holder has the token %s, want one above %s", second, first)
	}

	committed := a.Start("COMMIT")
	time.Sleep(10 * time.Millisecond) // let the COMMIT arrive, so that a suspended node reads it first when it resumes
	if err := end(n); err != nil {
		t.Fatal(err)
	}
	if <-committed == nil {
		t.Error("a transaction was committed that had lost its lock")
	}

	b.Run("COMMIT")
	if err := n.WaitReady(t.Context()); err != nil {
		t.Fatal(err)
	}
}
