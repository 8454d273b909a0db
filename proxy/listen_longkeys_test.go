package proxy

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/raftproxy/raftproxy/internal/change"
	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/testing/wiretest"
)

// TestListenLongPrefix checks that psql and pgx get every change under a prefix that does not fit into a channel name.
// Even for the longest key, the payload must be within PostgreSQL's limit.
func TestListenLongPrefix(t *testing.T) {
	t.Parallel()
	const prefix = "t/3f2b8c1e-5d4a-4b6f-9c7e-1a2b3c4d5e6f/7c9e6679-7425-40de-944b-e07fc1f90ae7/"
	const channel = "raftable:" + prefix
	pg := sharedPostgres(t)
	_, addr := startProxy(t, Config{Upstream: pg.Addr(), Table: wiretest.NewTable(), Logger: testLogger(t)})
	url := pgtest.URL(addr, pg.Password())
	ctx, cancel := context.WithTimeout(t.Context(), wireTimeout)
	defer cancel()

	conn, err := pgx.Connect(ctx, url)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close(ctx)
	if _, err := conn.Exec(ctx, `LISTEN "`+channel+`"; LISTEN "raftable:🔑"`); err != nil {
		t.Fatal(err)
	}

	// psql makes the changes, and prints its notifications after each later statement.
	keys := []string{prefix, prefix + "a", prefix + strings.Repeat("🔑", change.MaxKeyLength-len(prefix))}
	longest := strings.Repeat("🔑", change.MaxKeyLength)
	script := `LISTEN "` + channel + `";`
	for _, key := range append(keys, longest) {
		script += fmt.Sprintf("\nSELECT raftable('%s', repeat('v', 2000));", key)
	}
	printed := psqlUntil(ctx, t, url, script, len(keys))

	for i, key := range append(keys, longest) {
		n, err := conn.WaitForNotification(ctx)
		if err != nil {
			t.Fatal(err)
		}
		var got struct{ Key string }
		if err := json.Unmarshal([]byte(n.Payload), &got); err != nil || got.Key != key || len(n.Payload) >= 8000 {
			t.Errorf("pgx got %d bytes for the key %q (%v), want fewer than 8,000 for %q", len(n.Payload), got.Key, err, key)
		}
		if key == longest {
			continue
		}
		if n.Channel != channel[:63] || !strings.Contains(printed[i], n.Payload) {
			t.Errorf("pgx got %+v, and psql %s; want the same payload on the truncated channel", n, printed[i])
		}
	}
}

// psqlUntil sends a script to psql, and then further statements until psql has printed count notifications. It returns
// their lines.
func psqlUntil(ctx context.Context, t *testing.T, url, script string, count int) (notifications []string) {
	t.Helper()
	cmd, err := pgtest.Psql(ctx, url)
	if err != nil {
		t.Fatal(err)
	}
	in, err1 := cmd.StdinPipe()
	out, err2 := cmd.StdoutPipe()
	if err := errors.Join(err1, err2, cmd.Start()); err != nil {
		t.Fatal(err)
	}
	defer func() { _, _ = in.Close(), cmd.Wait() }()

	const next = "\nSELECT 'next';\n"
	_, _ = io.WriteString(in, script+next) // if psql has ended, so has its output
	for lines := bufio.NewScanner(out); len(notifications) < count; {
		switch {
		case !lines.Scan():
			t.Fatalf("psql has printed only %d of %d notifications: %q", len(notifications), count, notifications)
		case lines.Text() == "next":
			_, _ = io.WriteString(in, next)
		case strings.HasPrefix(lines.Text(), "Asynchronous notification"):
			notifications = append(notifications, lines.Text())
		}
	}
	return notifications
}
