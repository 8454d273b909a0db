package commands

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"syscall"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/testing/e2e"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/poll"
)

// TestNotificationsOfOneChange checks that a listener can tell which notification is the last of an atomic change,
// whatever prefix its channel has.
func TestNotificationsOfOneChange(t *testing.T) {
	need.CI(t)
	t.Parallel()
	n := e2e.NewGroup(t, group.Options{Nodes: 1}).Nodes()[0]
	ctx, stop := context.WithTimeout(t.Context(), poll.Limit)
	defer stop()
	c, err := pgx.Connect(ctx, n.URL())
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = c.Close(context.Background()) }()

	var since uint64
	_, err = c.Exec(ctx, `LISTEN "raftable:a/"; LISTEN raftable`)
	err = errors.Join(err, c.QueryRow(ctx, "SELECT max(revision) FROM raftable_changes(NULL)").Scan(&since))
	if err != nil {
		t.Fatal(err)
	}

	e2e.MustPsql(t, n.URL(),
		"SELECT raftable('a/1', 'v'), raftable('b', repeat('v', 9000)), raftable('a/1', NULL), raftable('c', 'v')")
	e2e.MustPsql(t, n.URL(), "SELECT raftable('a/2', 'v')")

	withoutRevision := func(line string) string { return line[strings.IndexByte(line, ',')+1:] }
	got := make(map[string]string)
	for range 8 {
		one, err := c.WaitForNotification(ctx)
		if err != nil {
			t.Fatal(err)
		}
		got[one.Channel] += withoutRevision(one.Payload)
	}

	err = n.Client().Watch(ctx, "a/", &since, func(line []byte) error {
		if strings.Contains(string(line), `"key"`) {
			got["watch"] += strings.TrimSpace(withoutRevision(string(line)))
		}
		if strings.Contains(string(line), "a/2") {
			return context.Canceled
		}
		return nil
	})
	if !errors.Is(err, context.Canceled) {
		t.Fatal(err)
	}

	const withPrefix = `"key":"a/1","value":"v","more":true}"key":"a/1","value":null}"key":"a/2","value":"v"}`
	for name, want := range map[string]string{
		"raftable:a/": withPrefix,
		"watch":       withPrefix,
		"raftable": `"key":"a/1","value":"v","more":true}"key":"b","large":true,"more":true}"key":"a/1",` +
			`"value":null,"more":true}"key":"c","value":"v"}"key":"a/2","value":"v"}`,
	} {
		if got[name] != want {
			t.Errorf("%s:\n got %s\nwant %s", name, got[name], want)
		}
	}
}

// TestDrainWaitsForOverdueWrites stops a node whose group has lost its quorum just after a commit. The node must wait
// and apply the commit's writes when the quorum returns, although it has no sessions any more.
func TestDrainWaitsForOverdueWrites(t *testing.T) {
	need.CI(t)
	t.Parallel()
	g := e2e.NewGroup(t, group.Options{
		Nodes: 3,
		Args:  func(*group.Node) []string { return []string{"--drain-timeout", fmt.Sprint(poll.Limit)} },
	})
	n := g.Nodes()[0]
	others := g.Nodes()[1:]
	c, err := pgx.Connect(t.Context(), n.URL())
	if err != nil {
		t.Fatal(err)
	}

	run := func(sql string) {
		t.Helper()
		if _, err := c.Exec(t.Context(), sql); err != nil {
			t.Fatal(err)
		}
	}

	// A deferred trigger holds the commit after its ticket has been taken, until the table proceed has a row.
	run(`CREATE TABLE t (); CREATE TABLE proceed ();
		CREATE FUNCTION hold() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
			WHILE NOT EXISTS (SELECT FROM proceed) LOOP PERFORM pg_sleep(0.01); END LOOP;
			RETURN NULL;
		END $$;
		CREATE CONSTRAINT TRIGGER hold AFTER INSERT ON t INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION hold()`)
	run("BEGIN")
	run("INSERT INTO t DEFAULT VALUES")
	run("SELECT raftable_on_commit('k', 'v')")
	committed := make(chan error, 1)
	go func() {
		_, err := c.Exec(t.Context(), "COMMIT")
		committed <- err
	}()
	e2e.WaitForOutput(t, n.URL(), "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'", "1")

	if err := errors.Join(others[0].Kill(), others[1].Kill()); err != nil {
		t.Fatal(err)
	}
	e2e.MustPsql(t, n.URL(), "INSERT INTO proceed DEFAULT VALUES")
	if err := <-committed; err != nil {
		t.Fatal(err)
	}
	e2e.WaitForLog(t, n, "are overdue")

	if err := errors.Join(c.Close(t.Context()), n.Signal(syscall.SIGTERM)); err != nil {
		t.Fatal(err)
	}
	e2e.WaitForLog(t, n, "waiting for the writes of committed transactions")

	if err := errors.Join(others[0].Start(t.Context()), others[1].Start(t.Context())); err != nil {
		t.Fatal(err)
	}
	e2e.WaitForLog(t, n, "were applied")
	if code := n.ExitCode(); code != 0 {
		t.Errorf("the exit code is %d, want 0", code)
	}
	e2e.WaitForOutput(t, others[0].URL(), "SELECT raftable('k')", "v")
}
