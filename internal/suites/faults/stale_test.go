package faults

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/raftproxy/raftproxy/client"
	"github.com/raftproxy/raftproxy/internal/testing/e2e"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/poll"
)

// TestStaleNode isolates the leader with a network partition, and changes a key through another node. Every client that
// waits for changes on the former leader must learn that this node is stale, and must receive the change after the
// partition heals.
func TestStaleNode(t *testing.T) {
	need.CI(t)
	t.Parallel()
	g, w := e2e.NewGroupOnNetwork(t)
	n, other := e2e.LeaderAndOther(t, g)
	watchPrints := e2e.WatchKey(t, e2e.Program(), n)
	ctx, cancel := context.WithTimeout(t.Context(), poll.Limit)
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

	w.Isolated.Store(n.ID)
	e2e.SetSoon(t, other, "off")
	hears(fmt.Sprintf(`{"revision":%d,"lost":true,"stale":true}`, since))
	watchPrints("has lost contact with the leader")
	var sqlError *pgconn.PgError
	if _, err := changes(100); !errors.As(err, &sqlError) || sqlError.Code != "55000" {
		t.Errorf("a call that waits: got %v, want SQLSTATE 55000", err)
	}
	var localError *client.Error
	_, _, err = local.Changes(ctx, since, nil, 100*time.Millisecond)
	if !errors.As(err, &localError) || localError.State != "55000" {
		t.Errorf("a local call that waits: got %v, want SQLSTATE 55000", err)
	}
	if count, err := changes(0); count != 0 || err != nil {
		t.Errorf("a call that does not wait: %d, %v", count, err)
	}
	if all, _, err := local.Changes(ctx, since, nil, 0); len(all) != 0 || err != nil {
		t.Errorf("a local call that does not wait: %+v, %v", all, err)
	}
	if got := e2e.MustPsql(t, n.URL(), "SELECT raftable('k') || ' ' || value FROM raftable()"); got != "on on" {
		t.Errorf("a get and a list find %q, want the old value in both", got)
	}

	w.Isolated.Store(0)
	hears(`"value":"off"`)
	if out := watchPrints(`"value":"off"`); strings.Count(out, `"lost"`) != 1 {
		t.Errorf("want the command to get a lost line at the start, and none for the warning:\n%s", out)
	}
	if count, err := changes(100); count == 0 || err != nil {
		t.Errorf("after the partition: got %d changes, %v; want some", count, err)
	}
}
