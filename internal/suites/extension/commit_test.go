package extension

import (
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/testing/need"
)

// session is a connection that records its warnings and notifications.
type session struct {
	*pgx.Conn
	warnings, notified []string
}

func newSession(t *testing.T, n *group.Node) *session {
	t.Helper()
	return sessionAt(t, n.Postgres.URL())
}

func sessionAt(t *testing.T, url string) *session {
	t.Helper()
	config, err := pgx.ParseConfig(url)
	if err != nil {
		t.Fatal(err)
	}
	s := &session{}
	config.OnNotice = func(_ *pgconn.PgConn, w *pgconn.Notice) { s.warnings = append(s.warnings, w.Code+" "+w.Message) }
	config.OnNotification = func(_ *pgconn.PgConn, n *pgconn.Notification) { s.notified = append(s.notified, n.Payload) }
	s.Conn, err = pgx.ConnectConfig(t.Context(), config)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = s.Close(context.Background()) })
	return s
}

// wantWarning checks that the session has received exactly one warning since the last check, and that the warning
// contains the given text.
func (s *session) wantWarning(t *testing.T, text string) {
	t.Helper()
	if len(s.warnings) != 1 || !strings.HasPrefix(s.warnings[0], "01000 ") || !strings.Contains(s.warnings[0], text) {
		t.Errorf("warnings %q, want one with %q", s.warnings, text)
	}
	s.warnings = nil
}

// value returns the only value of a query as text, or "" for NULL.
func value(t *testing.T, c *pgx.Conn, sql string) (text string) {
	t.Helper()
	if err := c.QueryRow(t.Context(), "SELECT coalesce(("+sql+")::text, '')").Scan(&text); err != nil {
		t.Fatalf("%s failed: %v", sql, err)
	}
	return text
}

func wantValue(t *testing.T, c *pgx.Conn, sql, want string) {
	t.Helper()
	if got := value(t, c, sql); got != want {
		t.Errorf("%s: %q, want %q", sql, got, want)
	}
}

func awaitValue(t *testing.T, c *pgx.Conn, sql, want string) {
	t.Helper()
	for deadline := time.Now().Add(2 * time.Minute); value(t, c, sql) != want; time.Sleep(5 * time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("%s does not return %q", sql, want)
		}
	}
}

func wantFailure(t *testing.T, c *pgx.Conn, sql, state string) {
	t.Helper()
	_, err := c.Exec(t.Context(), sql)
	wantState(t, err, state)
}

func TestOnCommit(t *testing.T) {
	t.Parallel()
	need.CI(t)
	g := start(t, pgtest.Options{Programs: serverWithExtension(t), Config: []string{
		"max_prepared_transactions = 1", "wal_level = replica", "max_wal_senders = 1",
		"synchronous_standby_names = absent", "synchronous_commit = local",
	}})
	n := g.Nodes()[0]
	ask(t, n.Postgres.URL(), "ALTER DATABASE postgres SET raftable.segment = '"+n.ShmPath()+"'")
	ask(t, n.Postgres.URL(), "CREATE EXTENSION raftable VERSION '1.1'; ALTER EXTENSION raftable UPDATE")

	t.Run("like pg_notify", func(t *testing.T) { testLikeNotify(t, n) })
	t.Run("limits", func(t *testing.T) { testCommitLimits(t, n) })
	t.Run("documented trigger", func(t *testing.T) { testDocumentedTrigger(t, n) })
	t.Run("canceled procedure", func(t *testing.T) { testCanceledProcedure(t, n) })
	t.Run("canceled standby wait", func(t *testing.T) { testCanceledStandbyWait(t, n) })
	t.Run("order", func(t *testing.T) { testWriteOrder(t, n) })
	t.Run("full table", func(t *testing.T) { testCommitToFullTable(t, n) })
	t.Run("writes before unlock", func(t *testing.T) { testWritesBeforeUnlock(t, n) })
	t.Run("lock of a canceled commit", func(t *testing.T) { testLockOfCanceledCommit(t, n, g.Nodes()[1]) })
	t.Run("no majority", func(t *testing.T) { testCommitWithoutMajority(t, n, g.Nodes()[1]) })
	t.Run("no node", func(t *testing.T) { testCommitWithoutNode(t, n) })
}

// notifySchema creates note(i), which writes a key at commit and sends a notification with the same key and value,
// and triggers and a procedure that call it. Each value is unique, since PostgreSQL drops duplicate notifications.
//
//nolint:lll // raw string
const notifySchema = `
CREATE FUNCTION note(i int) RETURNS void LANGUAGE sql AS $$
	SELECT raftable_on_commit('note/' || k, i::text), pg_notify('notes', 'note/' || k || '=' || i)
	FROM (SELECT CASE WHEN i % 3 = 0 THEN 'shared' ELSE i::text END) AS keys(k); SELECT $$;
CREATE FUNCTION note_row() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM note(NEW.i), 1 / NEW.divisor; RETURN NULL; END $$;
CREATE TABLE at_once (i int, divisor int DEFAULT 1);
CREATE TABLE at_end (i int, divisor int DEFAULT 1);
CREATE TRIGGER note AFTER INSERT ON at_once FOR EACH ROW EXECUTE FUNCTION note_row();
CREATE CONSTRAINT TRIGGER note AFTER INSERT ON at_end INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION note_row();
CREATE PROCEDURE steps(i int, divisor int) LANGUAGE plpgsql AS $$ BEGIN
	PERFORM note(i); COMMIT; PERFORM note(i + 1); ROLLBACK; PERFORM note(i + 2), 1 / divisor;
END $$;
LISTEN notes`

// notifyStatements are the statements from which testLikeNotify builds random query strings. Each # is replaced by a
// new number.
var notifyStatements = []string{
	"BEGIN", "BEGIN", "BEGIN; SAVEPOINT a", "COMMIT", "COMMIT", "COMMIT AND CHAIN", "ROLLBACK", "SELECT 1 / 0",
	"SAVEPOINT a", "SAVEPOINT b", "ROLLBACK TO a", "ROLLBACK TO a", "ROLLBACK TO b", "RELEASE a", "RELEASE b",
	"SELECT note(#)", "SELECT note(#)", "SELECT note(#), note(#)", "SELECT raftable_lock('notes', 60000)",
	"SET CONSTRAINTS ALL IMMEDIATE",
	"INSERT INTO at_once VALUES (#), (#)", "INSERT INTO at_once VALUES (#, 1), (#, 0)",
	"INSERT INTO at_end VALUES (#), (#)", "INSERT INTO at_end VALUES (#, 0)",
	"CALL steps(#, 1)", "CALL steps(#, 0)", "DECLARE c CURSOR WITH HOLD FOR SELECT note(#)", "CLOSE ALL",
	"SELECT note(#); PREPARE TRANSACTION 'never'",
	"DO $$ BEGIN PERFORM note(#); BEGIN PERFORM note(#); PERFORM 1 / 0; " +
		"EXCEPTION WHEN OTHERS THEN PERFORM note(#); END; END $$",
	"DO $$ BEGIN BEGIN PERFORM note(#); EXCEPTION WHEN OTHERS THEN END; PERFORM 1 / 0; EXCEPTION WHEN OTHERS THEN END $$",
}

// testLikeNotify checks that raftable_on_commit follows transactions and savepoints exactly as pg_notify does. It runs
// random statements that call both. After each one, the table must hold exactly the notified values.
func testLikeNotify(t *testing.T, n *group.Node) {
	s := newSession(t, n)
	reader := connect(t, n)
	do(t, s.Conn, notifySchema)
	do(t, s.Conn, "SET raftable.timeout = '1min'")

	random := rand.New(rand.NewPCG(1, 2))
	number := 0
	want := map[string]string{}
	var history []string
	for range 1500 {
		var parts []string
		for range 1 + random.IntN(5)/3 {
			parts = append(parts, notifyStatements[random.IntN(len(notifyStatements))])
		}
		sql := strings.Join(parts, "; ")
		for ; strings.Contains(sql, "#"); number += 4 {
			sql = strings.Replace(sql, "#", fmt.Sprint(number), 1)
		}

		_, err := s.Exec(t.Context(), sql)
		history = append(history, fmt.Sprintf("%s -- %v", sql, err))
		if s.IsClosed() {
			t.Fatal(err)
		}
		if s.PgConn().TxStatus() != 'I' && strings.Contains(sql, "COMMIT") {
			do(t, s.Conn, "ROLLBACK") // PostgreSQL only delivers notifications outside of transactions
		}

		for _, payload := range s.notified {
			key, text, _ := strings.Cut(payload, "=")
			want[key] = text
		}
		s.notified = nil

		var got map[string]string
		err = reader.QueryRow(t.Context(), "SELECT coalesce(json_object_agg(key, value), '{}') FROM raftable()").Scan(&got)
		if err != nil {
			t.Fatal(err)
		}
		if !maps.Equal(got, want) {
			t.Fatalf("the table has %v, want %v, after\n%s", got, want, strings.Join(history[max(0, len(history)-20):], "\n"))
		}
	}

	if len(want) < 100 || slices.ContainsFunc(s.warnings, func(w string) bool { return strings.Contains(w, "raftable") }) {
		t.Errorf("got %d keys and the warnings %q, want at least 100 keys and no warning of raftable", len(want), s.warnings)
	}
}

// testCommitLimits checks that raftable_on_commit immediately refuses a write that would fail at commit, and that the
// transaction's other writes survive the refusal. It also checks the refusals for prepared transactions and in parallel
// mode.
func testCommitLimits(t *testing.T, n *group.Node) {
	c := connect(t, n)
	do(t, c, "SET raftable.timeout = '1min'; BEGIN")
	do(t, c, "SELECT raftable_on_commit('row/' || i, 'v') FROM generate_series(1, 9999) AS i; SAVEPOINT s")
	for call, state := range map[string]string{
		"raftable_on_commit(NULL, 'v')":                              "22004",
		"raftable_on_commit(repeat('k', 513), 'v')":                  "22001",
		"raftable_on_commit('k', 'v', 0)":                            "22023",
		"raftable_on_commit('k', repeat('v', 1000000))":              "54000",
		"raftable_on_commit('k', 'v'), raftable_on_commit('k', 'v')": "54000",
	} {
		wantFailure(t, c, "SELECT "+call, state)
		do(t, c, "ROLLBACK TO s")
	}
	const rows = "SELECT count(*) || ' in ' || count(DISTINCT changed_at) FROM raftable_changes(NULL, 'row/') " +
		"WHERE key IS NOT NULL"
	do(t, c, "SELECT raftable_on_commit('row/1', NULL)")
	wantValue(t, c, rows, "0 in 0")
	do(t, c, "COMMIT")
	wantValue(t, c, rows, "9998 in 1")

	wantFailure(t, c, "BEGIN; SELECT raftable_on_commit('k', 'v'); PREPARE TRANSACTION 'p'", "0A000")
	do(t, c, "BEGIN; SAVEPOINT s; SELECT raftable_on_commit('k', 'v'); ROLLBACK TO s; PREPARE TRANSACTION 'p'")
	do(t, c, "COMMIT PREPARED 'p'")
	//nolint:lll // raw string
	do(t, c, `CREATE FUNCTION mislabeled() RETURNS void PARALLEL SAFE LANGUAGE plpgsql AS $$ BEGIN PERFORM raftable_on_commit('k', 'v'); END $$;
		SELECT set_config(name, 'on', false) FROM pg_settings WHERE name IN ('force_parallel_mode', 'debug_parallel_query')`)
	wantFailure(t, c, "SELECT mislabeled()", "25000")
	wantValue(t, c, "raftable('k')", "")
}

// testDocumentedTrigger checks that the trigger under "Writes at commit" in docs/extension.md writes its key at commit,
// and not before.
func testDocumentedTrigger(t *testing.T, n *group.Node) {
	block := documentedSQL(t, "extension.md", "### Writes at commit")
	c := connect(t, n)
	do(t, c, "SET raftable.timeout = '1min'; CREATE TABLE prices (cents int);"+block)
	do(t, c, "BEGIN; INSERT INTO prices VALUES (1)")
	wantValue(t, c, "raftable('cache/prices') IS NULL", "true")
	do(t, c, "COMMIT")
	wantValue(t, c, "raftable('cache/prices') IS NULL", "false")
}

// testCanceledProcedure checks that a single cancel request ends a PL/pgSQL loop that spends most of its time in
// commits with raftable_on_commit writes.
func testCanceledProcedure(t *testing.T, n *group.Node) {
	c, loop := connect(t, n), connect(t, n)
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	for round := range 5 {
		done := make(chan error, 1)
		go func() {
			_, err := loop.Exec(ctx,
				fmt.Sprintf("DO $$ BEGIN LOOP PERFORM raftable_on_commit('loop', '%d', 60000); COMMIT; END LOOP; END $$", round))
			done <- err
		}()
		awaitValue(t, c, "raftable('loop')", fmt.Sprint(round))
		do(t, c, fmt.Sprintf("SELECT pg_cancel_backend(%d)", loop.PgConn().PID()))
		wantState(t, <-done, "57014")
	}
}

// testCommitWithoutMajority makes the group lose quorum between raftable_on_commit and COMMIT, by suspending the other
// node. A cancel or a timeout must end the commit's wait with a warning, and a termination must end the session. All
// writes must be applied once the other node resumes.
func testCommitWithoutMajority(t *testing.T, n, other *group.Node) {
	c, late, canceled, terminated := connect(t, n), newSession(t, n), newSession(t, n), newSession(t, n)
	do(t, c, "CREATE TABLE committed (name text)")
	do(t, canceled.Conn,
		"BEGIN; INSERT INTO committed VALUES ('canceled'); SELECT raftable_on_commit('wait/canceled', 'v', 600000)")
	do(t, terminated.Conn,
		"BEGIN; INSERT INTO committed VALUES ('terminated'); SELECT raftable_on_commit('wait/terminated', 'v', 600000)")
	do(t, late.Conn, "BEGIN; SET LOCAL raftable.timeout = '3s'; SELECT raftable_on_commit('wait/late', 'v')")
	refused := connect(t, n)
	do(t, refused, "BEGIN; SET LOCAL raftable.timeout = '3s'; INSERT INTO committed VALUES ('refused'); "+
		"SELECT raftable_on_commit('wait/refused', 'v')")
	done, resume := holdCommits(t, n, canceled, terminated, late)

	if err := other.Signal(syscall.SIGSTOP); err != nil {
		t.Fatal(err)
	}
	defer func() { _ = other.Signal(syscall.SIGCONT) }()
	awaitStop(t, other)

	resume()
	interrupt := func(s *session, name, function string) error {
		awaitValue(t, c, "SELECT count(*) FROM committed WHERE name = '"+name+"'", "1")
		stillWaits(t, done[s])
		do(t, c, fmt.Sprintf("SELECT %s(%d)", function, s.PgConn().PID()))
		return <-done[s]
	}
	if err := interrupt(canceled, "canceled", "pg_cancel_backend"); err != nil {
		t.Error(err)
	}

	canceled.wantWarning(t, "canceling the wait")
	do(t, canceled.Conn, "SELECT 1")

	backend := fmt.Sprintf("SELECT count(*) FROM pg_stat_activity WHERE pid = %d", terminated.PgConn().PID())
	wantValue(t, c, backend, "1")
	_ = interrupt(terminated, "terminated", "pg_terminate_backend") // COMMIT may return before the session ends
	awaitValue(t, c, backend, "0")

	if err := <-done[late]; err != nil {
		t.Error(err)
	}
	late.wantWarning(t, "canceling the wait")
	wantFailure(t, refused, "COMMIT", "55000")
	wantValue(t, refused, "SELECT count(*) FROM committed WHERE name = 'refused'", "0")
	wantFailure(t, c, "SELECT raftable_on_commit('wait/refused', 'v', 100)", "55000")
	const keys = "SELECT string_agg(key, ' ') FROM raftable() WHERE key LIKE 'wait/%'"
	wantValue(t, c, keys, "")

	if err := other.Signal(syscall.SIGCONT); err != nil {
		t.Fatal(err)
	}
	awaitValue(t, c, keys, "wait/canceled wait/late wait/terminated")
}

// holdCommits sends COMMIT in each session, and returns when all of them have their tickets. They commit after resume.
// Until then, they wait for the lock of NOTIFY, whose holder waits for a standby that does not exist.
func holdCommits(t *testing.T, n *group.Node, sessions ...*session) (done map[*session]chan error, resume func()) {
	c, holder := connect(t, n), newSession(t, n)
	do(t, holder.Conn, "SET synchronous_commit = on; BEGIN; SELECT lo_create(0)")

	done = map[*session]chan error{}
	event := "SyncRep"
	for _, s := range append([]*session{holder}, sessions...) {
		do(t, s.Conn, "NOTIFY held")
		result, pid := make(chan error, 1), s.PgConn().PID()
		done[s] = result
		go func() { _, err := s.Exec(t.Context(), "COMMIT"); result <- err }()
		awaitValue(t, c, fmt.Sprint("SELECT wait_event FROM pg_stat_activity WHERE pid = ", pid), event)
		event = "object"
	}
	return done, func() {
		do(t, c, fmt.Sprintf("SELECT pg_cancel_backend(%d)", holder.PgConn().PID()))
		<-done[holder]
	}
}

// awaitStop waits until the kernel has suspended a node.
func awaitStop(t *testing.T, n *group.Node) {
	t.Helper()
	for deadline := time.Now().Add(time.Minute); time.Now().Before(deadline); time.Sleep(time.Millisecond) {
		if stat, _ := os.ReadFile(fmt.Sprintf("/proc/%d/stat", n.Pid())); strings.Contains(string(stat), ") T ") {
			return
		}
	}
	t.Fatal("the node is still running")
}

// testCommitWithoutNode kills the node during two transactions. The transaction that has its ticket must still commit,
// with a warning that its key writes have failed. The other transaction must roll back.
func testCommitWithoutNode(t *testing.T, n *group.Node) {
	s, refused := newSession(t, n), connect(t, n)
	do(t, s.Conn, "BEGIN; CREATE TABLE survivor (); SELECT raftable_on_commit('lost', 'v', 60000)")
	do(t, refused, "BEGIN; CREATE TABLE refused (); SELECT raftable_on_commit('lost', 'v', 60000)")
	done, resume := holdCommits(t, n, s)
	if err := n.Kill(); err != nil {
		t.Fatal(err)
	}

	resume()
	if err := <-done[s]; err != nil {
		t.Error(err)
	}
	s.wantWarning(t, "have failed: the node is not running")
	wantValue(t, s.Conn, "SELECT count(*) FROM survivor", "0")
	wantFailure(t, refused, "COMMIT", "55000")
	wantValue(t, refused, "to_regclass('refused')", "")
}

// testCommitToFullTable lowers the quota between raftable_on_commit and COMMIT, so that the table is full. The
// transaction must commit with a warning and release its lock. None of its key writes may be applied, not even a
// delete.
func testCommitToFullTable(t *testing.T, n *group.Node) {
	s := newSession(t, n)
	c := connect(t, n)
	setQuota := func(bytes int64) {
		if err := n.Client().SetLimit(t.Context(), "quota", bytes, true); err != nil {
			t.Fatal(err)
		}
	}

	do(t, c, "SELECT raftable('full/old', 'v', 60000)")
	do(t, s.Conn, `BEGIN; SELECT raftable_lock('full', 60000); CREATE TABLE despite_quota ();
		SELECT raftable_on_commit('full/old', NULL, 60000), raftable_on_commit('full/new', repeat('v', 1000), 60000)`)

	setQuota(1)
	defer setQuota(256 << 20)
	do(t, s.Conn, "COMMIT")
	s.wantWarning(t, "have failed")

	wantValue(t, c, "SELECT count(*) FROM despite_quota", "0")
	wantValue(t, c, "SELECT string_agg(key, ' ') FROM raftable() WHERE key LIKE 'full/%'", "full/old")
	wantFailure(t, c, "SELECT raftable_on_commit('full/new', 'v', 60000)", "53400")
	do(t, c, "BEGIN; SELECT raftable_lock('full', 60000); COMMIT")
}

// testWritesBeforeUnlock checks that raftable_on_commit writes are applied before the transaction's lock is released.
// Several sessions increment a key under a lock, and no increment may be lost. A large extra value makes the writes
// slower than the release.
func testWritesBeforeUnlock(t *testing.T, n *group.Node) {
	const sessions, rounds = 3, 30
	//nolint:lll // raw string
	const increment = `BEGIN; SET LOCAL raftable.timeout = '1min'; SELECT raftable_lock('turns', 60000);
		SELECT raftable_on_commit('turns', (coalesce(raftable('turns'), '0')::int + 1)::text), raftable_on_commit('ballast', repeat('v', 500000));
		COMMIT`

	done := make(chan error, sessions)
	for range sessions {
		c := connect(t, n)
		go func() {
			var err error
			for round := 0; round < rounds && err == nil; round++ {
				_, err = c.Exec(t.Context(), increment)
			}
			done <- err
		}()
	}

	for range sessions {
		if err := <-done; err != nil {
			t.Error(err)
		}
	}
	wantValue(t, connect(t, n), "raftable('turns')", fmt.Sprint(sessions*rounds))
}

// testLockOfCanceledCommit cancels a COMMIT that holds a lock and waits for its raftable_on_commit write, while the
// group has no quorum. The cancel makes the backend disconnect from the node. The lock must not be released early
// because of that: its next holder must see the write.
func testLockOfCanceledCommit(t *testing.T, n, other *group.Node) {
	s, next, c := newSession(t, n), connect(t, n), connect(t, n)
	do(t, c, "CREATE TABLE handed_over ()")
	do(t, s.Conn, "BEGIN; SELECT raftable_lock('over', 60000); INSERT INTO handed_over DEFAULT VALUES; "+
		"SELECT raftable_on_commit('over', 'v', 600000)")

	done, resume := holdCommits(t, n, s)
	if err := other.Signal(syscall.SIGSTOP); err != nil {
		t.Fatal(err)
	}
	defer func() { _ = other.Signal(syscall.SIGCONT) }()
	awaitStop(t, other)

	resume()
	awaitValue(t, c, "SELECT count(*) FROM handed_over", "1")
	do(t, c, fmt.Sprintf("SELECT pg_cancel_backend(%d)", s.PgConn().PID()))
	if err := <-done[s]; err != nil {
		t.Error(err)
	}
	s.wantWarning(t, "canceling the wait")

	if err := other.Signal(syscall.SIGCONT); err != nil {
		t.Fatal(err)
	}
	do(t, next, "BEGIN; SET LOCAL raftable.timeout = '1min'; SELECT raftable_lock('over', 60000)")
	wantValue(t, next, "raftable('over')", "v")
	do(t, next, "COMMIT")
}

// testCanceledStandbyWait cancels or terminates commits that wait for a synchronous standby that does not exist. Their
// raftable_on_commit writes must not be applied, and the server log must name the keys, whatever log_min_messages is.
func testCanceledStandbyWait(t *testing.T, n *group.Node) {
	c := connect(t, n)
	do(t, c, "CREATE TABLE replicated (); CREATE UNLOGGED TABLE unreplicated ()")
	for _, one := range []struct{ function, client, log string }{
		{"pg_cancel_backend", "notice", "warning"},
		{"pg_cancel_backend", "error", "log"},
		{"pg_cancel_backend", "error", "panic"},
		{"pg_terminate_backend", "error", "error"},
	} {
		s := newSession(t, n)
		key := "standby/" + one.log
		write := "SELECT raftable_on_commit('" + key + "', 'v', 60000)"
		pid := s.PgConn().PID()
		do(t, s.Conn, "SET synchronous_commit = on; SET client_min_messages = "+one.client+
			"; SET log_min_messages = "+one.log)
		do(t, s.Conn, "BEGIN; SELECT raftable_lock('standby', 60000); INSERT INTO replicated DEFAULT VALUES; "+
			`SELECT raftable_on_commit('"' || i, 'v', 60000) FROM generate_series(1, 500) i; `+write)

		done := make(chan error, 1)
		go func() { _, err := s.Exec(t.Context(), "COMMIT"); done <- err }()
		awaitValue(t, c, fmt.Sprint("SELECT wait_event FROM pg_stat_activity WHERE pid = ", pid), "SyncRep")
		do(t, c, fmt.Sprintf("SELECT %s(%d)", one.function, pid))
		err := <-done

		// Wait for the lock, since any writes would be applied before its release.
		do(t, c, "BEGIN; SELECT raftable_lock('standby', 60000); COMMIT")
		wantValue(t, c, "raftable('"+key+"', timeout_ms => 60000)", "")
		if log := n.Postgres.LogTail(); !strings.Contains(log, `"\x22500", "`+key+`"`) {
			t.Errorf("%v: the log does not name the keys:\n%s", one, log)
		}
		if one.function == "pg_terminate_backend" {
			continue
		}

		warned := strings.Contains(fmt.Sprint(s.warnings), "raftable_on_commit() have failed")
		if err != nil || warned != (one.client == "notice") {
			t.Errorf("%v: got %v and the warnings %q, want success, and a warning only at level notice", one, err, s.warnings)
		}
		wantValue(t, s.Conn, "current_setting('log_min_messages')", one.log)
		do(t, s.Conn, "INSERT INTO unreplicated DEFAULT VALUES; "+write) // this commit does not need the standby
		wantValue(t, c, "raftable('"+key+"')", "v")
	}
}
