package extension

import (
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
)

// setWriters changes an access rule.
func setWriters(t *testing.T, n *group.Node, prefix, role string) {
	t.Helper()
	if _, err := n.Client().SetWriters(t.Context(), prefix, role); err != nil {
		t.Fatal(err)
	}
}

// testAccessRules checks that the extension's writing functions obey access rules: a member of the rule's role
// succeeds, and another user gets 42501. It connects both directly and through the proxy, with statements that the
// proxy leaves to the extension.
func testAccessRules(t *testing.T, n *group.Node) {
	ask(t, n.Postgres.URL(),
		"CREATE ROLE flags; CREATE ROLE alice IN ROLE flags; CREATE ROLE bob; GRANT ALL ON SCHEMA public TO PUBLIC")
	ask(t, n.Postgres.URL(), "CREATE ROLE staff ROLE alice, bob")
	setWriters(t, n, "apart/", "staff")
	setWriters(t, n, "guarded/", "flags")
	defer func() {
		if err := n.Client().OpenWriters(t.Context(), "guarded/"); err != nil {
			t.Error(err)
		}
	}()

	through, err := pgx.Connect(t.Context(), n.URL())
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = through.Close(t.Context()) }()

	for _, c := range []*pgx.Conn{connect(t, n), through} {
		as := func(role, state string, statements ...string) {
			t.Helper()
			do(t, c, "SET ROLE "+role)
			for i, sql := range statements {
				if state == "" || i < len(statements)-1 {
					do(t, c, sql)
					continue
				}
				_, err := c.Exec(t.Context(), sql)
				wantState(t, err, state)
			}
			do(t, c, "ROLLBACK")
		}

		for _, statements := range [][]string{
			{"DO $$ BEGIN PERFORM raftable('guarded/k', 'v'); END $$"},
			{"DO $$ BEGIN PERFORM raftable('guarded/k', NULL); END $$"},
			{"DO $$ BEGIN PERFORM raftable('guarded/k', 'v', 60000); END $$"},
			{"DO $$ BEGIN PERFORM raftable_cas('guarded/k', 'a', 'b'); END $$"},
			{`DO $$ BEGIN PERFORM raftable_cas_all('{}', '{"free": "v", "guarded/k": "v"}'); END $$`},
			{`DO $$ BEGIN PERFORM raftable_cas_all('{}', '{"apart/k": "v", "guarded/k": "v"}'); END $$`},
			{"DO $$ BEGIN PERFORM raftable_expiring('guarded/e', 'v', '1h'); END $$"},
			{"DO $$ BEGIN PERFORM raftable_expiring_on_commit('guarded/e', 'v', '1h'); END $$"},
			{"DO $$ BEGIN PERFORM raftable_cas('guarded/e', 'a', 'b', '1h'); END $$"},
			{"DO $$ BEGIN PERFORM raftable_try_lock('guarded/l'); END $$"},
			{"DO $$ BEGIN PERFORM raftable_add('guarded/n', 1); END $$"},
			{"DO $$ BEGIN PERFORM raftable_on_commit('free', 'v') FROM generate_series(1, 100); " +
				"PERFORM raftable_on_commit('guarded/k', 'v'); END $$"},
			{"DO $$ BEGIN PERFORM raftable_lease('guarded/l', 'v', token => 5); END $$"},
			{"DO $$ BEGIN PERFORM raftable_lock('guarded/l'); END $$"},
			{"SELECT 1 WHERE raftable('guarded/' || 'k', 'v') IS NOT NULL"},
			{"BEGIN", "DO $$ BEGIN PERFORM raftable_lock('free'); END $$",
				"DO $$ BEGIN PERFORM raftable('guarded/k', 'v'); END $$"},
		} {
			as("bob", "42501", statements...)
			as("alice", "", statements...)
		}

		as("bob", "", "DO $$ BEGIN PERFORM raftable('free', raftable('guarded/k')); END $$")
		as("alice", "", "CREATE OR REPLACE FUNCTION on_behalf() RETURNS void LANGUAGE plpgsql SECURITY DEFINER AS $$ "+
			"BEGIN PERFORM raftable('guarded/k', 'v'); END $$")
		as("bob", "", "SELECT on_behalf()")

		const set = "DO $$ BEGIN PERFORM raftable('guarded/k', 'v'); END $$"
		do(t, c, "SET ROLE bob; BEGIN; SAVEPOINT s")
		for range 2 {
			_, err := c.Exec(t.Context(), set)
			wantState(t, err, "42501")
			do(t, c, "ROLLBACK TO s")
			ask(t, n.Postgres.URL(), "GRANT flags TO bob")
			do(t, c, set)
			ask(t, n.Postgres.URL(), "REVOKE flags FROM bob")
		}
		do(t, c, "ROLLBACK; RESET ROLE")
	}

	do(t, through, "SET ROLE bob")
	_, err = through.Exec(t.Context(), "DO $$ BEGIN PERFORM raftable('guarded/k', 'v'); END $$")
	if err == nil || !strings.Contains(err.Error(), `permission denied for raftable key "guarded/k"`) {
		t.Errorf("a write by bob through the proxy: got %v, want a refusal that names the key", err)
	}
	if log := n.Log(); !strings.Contains(log, `"user":"postgres","key":"guarded/k","role":"flags"`) ||
		!strings.Contains(log, `"lock":"guarded/l"`) {
		t.Error("the log of the node has no line about a refusal")
	}
}

// testRuleDuringCall checks that an access rule applies to a raftable_lock call that was already waiting when the rule
// was created. It needs the roles that testAccessRules creates.
func testRuleDuringCall(t *testing.T, n *group.Node) {
	holder, waiter := connect(t, n), connect(t, n)
	for _, user := range []string{"alice", "bob"} {
		do(t, holder, "BEGIN; SELECT raftable_lock('late/"+user+"')")
		do(t, waiter, "SET ROLE "+user+"; BEGIN; SELECT raftable_lock('other'); SAVEPOINT s")
		done := make(chan error, 1)
		go func() { _, err := lock(t, waiter, "late/"+user, 600_000); done <- err }()
		//nolint:lll // raw string
		do(t, holder, `DO $$ BEGIN WHILE NOT EXISTS (SELECT FROM pg_stat_activity WHERE wait_event_type = 'Extension' AND query LIKE '%raftable_lock($1%')
			LOOP PERFORM pg_sleep(0.01), pg_stat_clear_snapshot(); END LOOP; END $$`)

		setWriters(t, n, "late/"+user, "flags")
		do(t, holder, "COMMIT")
		if err := <-done; user == "bob" {
			wantState(t, err, "42501")
			do(t, waiter, "ROLLBACK TO s")
			// The refused call must not have kept the lock.
			do(t, holder, "BEGIN; SELECT raftable_lock('late/bob', 60000); COMMIT")
		} else if err != nil {
			t.Error(err)
		}
		do(t, waiter, "COMMIT")
	}
	setWriters(t, n, "standby", "flags") // testStandby, which runs later, needs this access rule
}

// otherFunctions creates two functions that a later version of companion-sql might add, and three of an application.
const otherFunctions = `SET ROLE admin;
CREATE FUNCTION raftable_future() RETURNS text SECURITY DEFINER LANGUAGE sql AS
	$$ SELECT v FROM raftable_companion.ask('SELECT NULL, raftable_add(''future'', 1)') AS t(k text, v text) $$;
CREATE FUNCTION raftable(boolean) RETURNS text SECURITY DEFINER LANGUAGE sql AS
	$$ SELECT v FROM raftable_companion.ask('SELECT NULL, raftable_add(''future'', 1)') AS t(k text, v text) $$;
CREATE FUNCTION touch() RETURNS text SECURITY DEFINER LANGUAGE sql AS
	$$ SELECT v FROM raftable_companion.ask('SELECT NULL, raftable_add(''touched'', 1)') AS t(k text, v text) $$;
CREATE FUNCTION raftable_touch() RETURNS bigint SECURITY DEFINER LANGUAGE sql AS
	$$ SELECT raftable_add('touched', 1) $$;
CREATE FUNCTION raftable_audit() RETURNS bigint SECURITY DEFINER LANGUAGE sql AS
	$$ SELECT count(*) FROM pg_stat_activity WHERE usename = 'raftable_companion' $$`

// executableBy returns the signatures of the functions with SECURITY DEFINER that a role may execute.
func executableBy(t *testing.T, n *group.Node, role string) string {
	t.Helper()
	return ask(t, n.Postgres.URL(), `SELECT string_agg(f, ' ' ORDER BY f COLLATE "C") `+
		"FROM pg_proc, CAST(oid::regprocedure AS text) AS f "+
		"WHERE prosecdef AND proname !~ '^dblink' AND has_function_privilege('"+role+"', oid, 'EXECUTE')")
}

// testCompanionRules checks that the SQL printed by "raftproxy writers" restricts the writing functions of
// companion-sql to the rule's role, and leaves an application's own functions alone. The restriction must survive
// upgrades of the script.
func testCompanionRules(t *testing.T, n *group.Node, install func() (string, error)) {
	ask(t, n.Postgres.URL(), "CREATE ROLE flags; CREATE ROLE alice IN ROLE flags; CREATE ROLE bob")
	setWriters(t, n, "", "flags")
	_, sql, found := strings.Cut(run(t, "", n.Binary, "writers", "--admin", n.Admin), "run this SQL there:\n")
	if !found {
		t.Fatal("the command prints no SQL")
	}

	const set = "DO $$ BEGIN PERFORM raftable('restricted', 'v'); END $$"
	c := connect(t, n)
	_, err := c.Exec(t.Context(), set)
	// The companion-sql functions connect as raftable_companion, which is not yet a member of the rule's role.
	wantState(t, err, "42501")

	ask(t, n.Postgres.URL(), otherFunctions)
	ask(t, n.Postgres.URL(), sql)
	const open = "raftable() raftable(character varying) raftable(character varying,integer) " +
		"raftable_audit() raftable_changes(bigint,text,integer) raftable_touch() touch()"
	if got := executableBy(t, n, "bob"); got != open {
		t.Errorf("a user outside the role may execute %s, want %s", got, open)
	}
	if got := executableBy(t, n, "alice"); strings.Contains(got, "ask(") {
		t.Errorf("a member of the role may execute the private helper: %s", got)
	}

	do(t, c, "SET ROLE alice")
	do(t, c, set)
	do(t, c, "SELECT raftable_future(), raftable(true)")
	do(t, c, "SET ROLE bob")
	_, err = c.Exec(t.Context(), set)
	wantState(t, err, "42501")
	do(t, c, "SELECT raftable('restricted')")

	const add = "DO $$ BEGIN PERFORM raftable_add('counter', 1); END $$"
	const setAll = "DO $$ BEGIN PERFORM raftable_cas_all('{}', '{}'); END $$"
	const expiring = "DO $$ BEGIN PERFORM raftable_expiring('session', 'v', '1h'); END $$"
	const sliding = "DO $$ BEGIN PERFORM raftable_cas('session', 'v', 'v', '1h'); END $$"
	for round := range 3 { // each round ends by dropping these functions and reinstalling them, as an upgrade would
		for _, sql := range []string{add, setAll, expiring, sliding} {
			do(t, c, "SET ROLE bob")
			wantFailure(t, c, sql, "42501")
			do(t, c, "SET ROLE alice")
			do(t, c, sql)
		}
		if round == 1 { // grant EXECUTE by default, as some managed services do
			ask(t, n.Postgres.URL(),
				"ALTER DEFAULT PRIVILEGES FOR ROLE admin IN SCHEMA public GRANT EXECUTE ON FUNCTIONS TO bob")
		}
		ask(t, n.Postgres.URL(),
			"DROP FUNCTION raftable_add, raftable_cas_all, raftable_expiring, raftable_cas(varchar, text, text, interval)")
		if out, err := install(); err != nil {
			t.Fatalf("the installation of the companion failed: %v\n%s", err, out)
		}
	}

	// After all rules are removed, the printed SQL must open only the functions that it knows. An unknown one, such as
	// raftable_future, must stay restricted, because it may be an application's private function.
	_, sql, _ = strings.Cut(run(t, "", n.Binary, "writers", "--everybody", "--admin", n.Admin), "run this SQL there:\n")
	ask(t, n.Postgres.URL(), sql)
	if got := executableBy(t, n, "bob"); !strings.Contains(got, "raftable_add(") || strings.Contains(got, "future") {
		t.Errorf("without rules, every user may execute %s, want raftable_add, but not raftable_future", got)
	}
}
