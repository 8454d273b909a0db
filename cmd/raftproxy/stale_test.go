package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/raftproxy/raftproxy/client"
	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/testing/poll"
)

// watchKey runs "watch k --exec" of a program on a node, and waits until it receives changes. The returned function
// waits until the output of the watch contains a text, and returns the output. Lines of the command begin with "exec".
func watchKey(t *testing.T, program string, n *group.Node) (await func(text string) string) {
	t.Helper()
	out, err := os.Create(filepath.Join(t.TempDir(), "output"))
	if err != nil {
		t.Fatal(err)
	}
	cmd := exec.Command(program, "watch", "k", "--admin", n.Admin, "--exec", "sed 's/^/exec /'")
	cmd.Stdout, cmd.Stderr = out, out
	if err := errors.Join(cmd.Start(), out.Close()); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := errors.Join(cmd.Process.Signal(os.Interrupt), cmd.Wait()); err != nil {
			t.Errorf("watch ends with %v", err)
		}
	})
	var output []byte
	contains := func(text string) (err error) {
		output, err = os.ReadFile(out.Name())
		if !strings.Contains(string(output), text) {
			return errors.Join(err, fmt.Errorf("it has printed %q", output))
		}
		return nil
	}
	poll.For(t, "the watch has begun", func() error {
		setSoon(t, n, "on")
		return contains(`"value":"on"`)
	})
	return func(text string) string {
		t.Helper()
		poll.For(t, "watch prints "+text, func() error { return contains(text) })
		return string(output)
	}
}

// TestStaleNode cuts off the leader, and turns a flag off through another node. Every client that waits for changes on
// the former leader must learn that it is stale, and must receive the change after the partition.
func TestStaleNode(t *testing.T) {
	t.Parallel()
	g, w := newGroupOnNetwork(t)
	n, other := leaderAndOther(t, g)
	watchPrints := watchKey(t, binary, n)
	ctx, cancel := context.WithTimeout(t.Context(), limit)
	defer cancel()
	c, err := pgx.Connect(ctx, n.URL())
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = c.Close(context.Background()) }()
	local, err := client.Open(n.ShmPath())
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = local.Close() }()
	if _, err := c.Exec(ctx, "LISTEN raftable"); err != nil {
		t.Fatal(err)
	}
	hears := func(want string) {
		t.Helper()
		if got, err := c.WaitForNotification(ctx); err != nil || !strings.Contains(got.Payload, want) {
			t.Fatalf("the listener got %+v, %v, want %s", got, err, want)
		}
	}
	since := local.Revision()
	changes := func(wait int) (count int, err error) {
		err = c.QueryRow(ctx, "SELECT count(key) FROM raftable_changes($1, 'k', $2)", since, wait).Scan(&count)
		return count, err
	}

	w.isolated.Store(n.ID)
	setSoon(t, other, "off")
	hears(fmt.Sprintf(`{"revision":%d,"lost":true,"stale":true}`, since))
	watchPrints("has lost contact with the leader")
	var sqlError *pgconn.PgError
	if _, err := changes(100); !errors.As(err, &sqlError) || sqlError.Code != "55000" {
		t.Errorf("a call that waits: %v", err)
	}
	var localError *client.Error
	_, _, err = local.Changes(ctx, since, nil, 100*time.Millisecond)
	if !errors.As(err, &localError) || localError.State != "55000" {
		t.Errorf("a local call that waits: %v", err)
	}
	if count, err := changes(0); count != 0 || err != nil {
		t.Errorf("a call that does not wait: %d, %v", count, err)
	}
	if all, _, err := local.Changes(ctx, since, nil, 0); len(all) != 0 || err != nil {
		t.Errorf("a local call that does not wait: %+v, %v", all, err)
	}
	if got := mustPsql(t, n.URL(), "SELECT raftable('k') || ' ' || value FROM raftable()"); got != "on on" {
		t.Errorf("a get and a list find %q", got)
	}

	w.isolated.Store(0)
	hears(`"value":"off"`)
	if out := watchPrints(`"value":"off"`); strings.Contains(out, `"lost"`) {
		t.Errorf("watch has run the command for the warning:\n%s", out)
	}
	if count, err := changes(100); count == 0 || err != nil {
		t.Errorf("after the partition: %d, %v", count, err)
	}
}

// TestStaleNodeWithEarlierWatch checks that a watch command that does not know the warning about a stale node
// continues after it.
func TestStaleNodeWithEarlierWatch(t *testing.T) {
	t.Parallel()
	old := build(t, earlierVersions(t, "before-add")[0])
	g, w := newGroupOnNetwork(t)
	n, other := leaderAndOther(t, g)
	watchPrints := watchKey(t, old, n)
	w.isolated.Store(n.ID)
	setSoon(t, other, "off")
	watchPrints("lost")
	w.isolated.Store(0)
	watchPrints(`"value":"off"`)
}
