package e2e

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgproto3"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/testing/poll"
)

// Psql runs one statement and returns its output. If it fails, the error includes the messages of psql.
func Psql(ctx context.Context, url, sql string) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, poll.Limit)
	defer cancel()
	cmd, err := pgtest.Psql(ctx, url, "-c", sql)
	if err != nil {
		return "", err
	}
	var out, complaint bytes.Buffer
	cmd.Stdout, cmd.Stderr = &out, &complaint
	if err := cmd.Run(); err != nil {
		return "", fmt.Errorf("%w: %s", err, strings.TrimSpace(complaint.String()))
	}
	return strings.TrimSuffix(out.String(), "\n"), nil
}

// MustPsql is psql for a statement that has to succeed.
func MustPsql(t *testing.T, url, sql string) string {
	t.Helper()
	out, err := Psql(t.Context(), url, sql)
	if err != nil {
		t.Fatalf("psql has failed for %.100s: %v", sql, err)
	}
	return out
}

// WaitForOutput waits until psql prints want.
func WaitForOutput(t *testing.T, url, sql, want string) {
	t.Helper()
	poll.For(t, sql, func() error {
		out, err := Psql(t.Context(), url, sql)
		if err == nil && out != want {
			err = fmt.Errorf("got %.200q, want %.200q", out, want)
		}
		return err
	})
}

// Table reads the whole table through a node, in the order in which the rows arrive.
func Table(ctx context.Context, url string) ([][2]string, error) {
	ctx, cancel := context.WithTimeout(ctx, poll.Limit)
	defer cancel()
	conn, err := pgx.Connect(ctx, url)
	if err != nil {
		return nil, err
	}
	defer func() { _ = conn.Close(ctx) }()

	rows, err := conn.Query(ctx, "select key, value from raftable()")
	if err != nil {
		return nil, err
	}
	return pgx.CollectRows(rows, func(row pgx.CollectableRow) (kv [2]string, err error) {
		err = row.Scan(&kv[0], &kv[1])
		return kv, err
	})
}

// Session is a connection of a test. Its statements use the simple protocol.
type Session struct {
	*testing.T
	*pgx.Conn
}

// Try runs a query string and returns the first value of its last result.
func (c Session) Try(sql string) (value string, err error) {
	ctx, cancel := context.WithTimeout(c.Context(), poll.Limit)
	defer cancel()
	results, err := c.PgConn().Exec(ctx, sql).ReadAll()
	if err != nil || len(results) == 0 || len(results[len(results)-1].Rows) == 0 {
		return "", err
	}
	return string(results[len(results)-1].Rows[0][0]), nil
}

// Run is like Try, for a query string that has to succeed.
func (c Session) Run(sql string) string {
	c.Helper()
	value, err := c.Try(sql)
	if err != nil {
		c.Fatalf("the query %s has failed: %v", sql, err)
	}
	return value
}

// AlterSystem changes a setting of the server, and waits until it has taken effect.
func (c Session) AlterSystem(setting, value string) {
	c.Helper()
	c.Run("ALTER SYSTEM SET " + setting + " = '" + value + "'")
	c.Run("SELECT pg_reload_conf()")
	poll.For(c.T, setting, func() error {
		if got := c.Run("SHOW " + setting); got != value {
			return fmt.Errorf("it is %q, want %q", got, value)
		}
		return nil
	})
}

// Start runs a query string in the background.
func (c Session) Start(sql string) <-chan error {
	done := make(chan error, 1)
	go func() {
		_, err := c.Try(sql)
		done <- err
	}()
	return done
}

// CancelThrough sends cancel requests to a node until the running statement fails. One request is not enough: it may
// arrive before the statement, and a busy node may claim the key too late.
func (c Session) CancelThrough(n *group.Node, done <-chan error) {
	c.Helper()
	poll.For(c.T, "the statement ends", func() error {
		c.sendCancel(n)
		select {
		case err := <-done:
			WantCode(c.T, err, "57014")
			return nil
		default:
			return errors.New("it is not canceled")
		}
	})
}

// sendCancel sends a cancel request for the session to a node, and waits until the node closes the connection.
func (c Session) sendCancel(n *group.Node) {
	c.Helper()
	request, err := (&pgproto3.CancelRequest{ProcessID: c.PgConn().PID(), SecretKey: c.PgConn().SecretKey()}).Encode(nil)
	if err != nil {
		c.Fatal(err)
	}

	conn, err := net.Dial("tcp", n.Listen)
	if err != nil {
		c.Fatal(err)
	}
	defer func() { _ = conn.Close() }()
	_ = conn.SetDeadline(time.Now().Add(poll.Limit))

	if _, err := conn.Write(request); err != nil {
		c.Fatal(err)
	}
	if _, err := conn.Read(make([]byte, 1)); err != io.EOF {
		c.Fatalf("the connection of a cancel request ended with %v", err)
	}
}

// WantCode checks that err has this SQLSTATE.
func WantCode(t *testing.T, err error, code string) {
	t.Helper()
	var e *pgconn.PgError
	if !errors.As(err, &e) || e.Code != code {
		t.Errorf("got %v, want %s", err, code)
	}
}

// ConnectTo opens a session that ends with the test.
func ConnectTo(t *testing.T, url string) Session {
	t.Helper()
	cfg, err := pgx.ParseConfig(url)
	if err != nil {
		t.Fatal(err)
	}

	cfg.DefaultQueryExecMode = pgx.QueryExecModeSimpleProtocol
	conn, err := pgx.ConnectConfig(t.Context(), cfg)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		defer cancel()
		_ = conn.Close(ctx)
	})
	return Session{t, conn}
}

// StateOf returns the SQLSTATE of an error, or its text.
func StateOf(err error) string {
	if e := (*pgconn.PgError)(nil); errors.As(err, &e) {
		return e.Code
	}
	return err.Error()
}

// ServerPort connects to a node, and returns the port of the PostgreSQL server that the node has chosen.
func ServerPort(ctx context.Context, url string) (port int, err error) {
	ctx, cancel := context.WithTimeout(ctx, poll.Limit)
	defer cancel()
	conn, err := pgx.Connect(ctx, url)
	if err != nil {
		return 0, err
	}
	defer func() { _ = conn.Close(ctx) }()

	err = conn.QueryRow(ctx, "SELECT current_setting('port')::int").Scan(&port)
	return port, err
}

// WantServer checks that url leads to the PostgreSQL server with this port.
func WantServer(t *testing.T, url string, want int) {
	t.Helper()
	if port, err := ServerPort(t.Context(), url); err != nil || port != want {
		t.Errorf("%s leads to port %d, want %d: %v", url, port, want, err)
	}
}

// WaitForServer is like WantServer, but retries, because an attempt fails after a short startup-timeout, or while the
// node reaches neither its group nor a primary.
func WaitForServer(t *testing.T, url string, want int) {
	t.Helper()
	poll.For(t, fmt.Sprint(url, " leads to port ", want), func() error {
		port, err := ServerPort(t.Context(), url)
		if err == nil && port != want {
			err = fmt.Errorf("it leads to port %d", port)
		}
		return err
	})
}
