package commands

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/testing/e2e"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/poll"
)

// TestWatch sets keys through one node and receives the changes from another one, by LISTEN and by "raftproxy
// watch". The command must continue after its node was killed and started again.
func TestWatch(t *testing.T) {
	need.CI(t)
	t.Parallel()
	g := e2e.NewGroup(t, group.Options{Nodes: 3, Args: e2e.PatientSets})
	from, at := g.Nodes()[0], g.Nodes()[1]

	set := func(key string, value any) {
		t.Helper()
		e2e.MustPsql(t, from.URL(), fmt.Sprintf("SELECT raftable('%s', '%v')", key, value))
	}

	ctx, stop := context.WithTimeout(t.Context(), poll.Limit)
	defer stop()
	c, err := pgx.Connect(ctx, at.URL())
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = c.Close(context.Background()) }()
	if _, err := c.Exec(ctx, `LISTEN "raftable:app/"`); err != nil {
		t.Fatal(err)
	}

	file := filepath.Join(t.TempDir(), "changes")
	lines, end := e2e.Watch(ctx, t, "--admin", at.Admin, "app/")
	defer end()
	_, endExec := e2e.Watch(ctx, t, "--admin", at.Admin, "app/", "--exec", "cat >> "+file)
	defer endExec()

	hears := func(key string, value any) {
		t.Helper()
		if want, line := fmt.Sprintf(`"key":"%s","value":"%v"}`, key, value), <-lines; !strings.Contains(line, want) {
			t.Fatalf("watch says %q, not %s", line, want)
		}
	}

	// Keep setting a key until both watches report it, because a watch receives only the changes that are made after it
	// has reached the node.
	poll.For(t, "both watch", func() error {
		set("app/begins", 0)
		if b, err := os.ReadFile(file); err != nil || !strings.Contains(string(b), "app/begins") || len(lines) == 0 {
			return fmt.Errorf("%q, %v, and %d lines", b, err, len(lines))
		}
		return nil
	})

	set("other", 0)
	set("app/a", "first")
	for line := range lines {
		if strings.Contains(line, "first") {
			break
		}
		if !strings.Contains(line, "app/begins") {
			t.Fatalf("watch prints %q, want only changes of app/begins before that of app/a", line)
		}
	}
	for {
		n, err := c.WaitForNotification(ctx)
		if err != nil {
			t.Fatal(err)
		}
		if strings.Contains(n.Payload, `"key":"app/a","value":"first"`) {
			break
		}
	}

	// When its node returns, the watch continues after the last change that it has received.
	if err := at.Kill(); err != nil {
		t.Fatal(err)
	}
	set("app/a", "while it was away")
	if err := at.Start(t.Context()); err != nil {
		t.Fatal(err)
	}
	hears("app/a", "while it was away")
	for i := range 20 {
		set("app/n", i)
	}
	for i := range 20 {
		hears("app/n", i)
	}

	poll.For(t, "the commands have run", func() error {
		b, err := os.ReadFile(file)
		if err != nil || !strings.Contains(string(b), `"key":"app/n","value":"19"}`) || strings.Contains(string(b), "other") {
			return fmt.Errorf("%s, %v", b, err)
		}
		return nil
	})
}

// TestWatchOnStartingNode starts "watch --exec" on a node that cannot answer reads yet, as after a reboot of all
// machines. The command must run when it can read, although no key changes.
func TestWatchOnStartingNode(t *testing.T) {
	need.CI(t)
	t.Parallel()
	g := e2e.NewGroup(t, group.Options{Nodes: 3, Args: e2e.PatientSets})
	one, two := g.Nodes()[0], g.Nodes()[1]
	e2e.SetSoon(t, one, "last")
	for _, n := range g.Nodes() {
		if err := n.Kill(); err != nil {
			t.Fatal(err)
		}
	}
	if err := one.Start(t.Context()); err != nil {
		t.Fatal(err)
	}
	poll.For(t, "the status does not show an empty table", func() error {
		if r := e2e.Run(t, nil, "status", "--admin", one.Admin); !strings.Contains(r.Out, "content     not known yet") {
			return fmt.Errorf("%+v", r)
		}
		return nil
	})

	output := filepath.Join(t.TempDir(), "output")
	background(t, "sh", "-c", `export RAFTPROXY_ADMIN=$1; exec "$0" watch --exec "'$0' get k || :" >"$2" 2>&1`,
		e2e.Program(), one.Admin, output)
	awaitOutput := func(want string) {
		t.Helper()
		poll.For(t, "watch prints "+want, func() error {
			if b, _ := os.ReadFile(output); !strings.Contains(string(b), want) {
				return fmt.Errorf("it has printed %q", b)
			}
			return nil
		})
	}

	awaitOutput("SQLSTATE 55000")
	if err := two.Start(t.Context()); err != nil {
		t.Fatal(err)
	}
	awaitOutput("\nlast\n")
}
