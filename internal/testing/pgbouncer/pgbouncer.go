// Package pgbouncer runs a temporary PgBouncer, which by default admits every client without a password.
//
// That default only skips PgBouncer's own check of its clients: it still logs in to Upstream as usual. Apart from its
// addresses and its user, all other settings have PgBouncer's defaults, unless the test sets them.
package pgbouncer

import (
	"cmp"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/sys/child"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/poll"
)

// Options of a PgBouncer.
type Options struct {
	Program  string   // default: the result of the function Program
	Upstream string   // host:port of the server or proxy; the host may be the directory of a socket
	User     string   // user of the connections to Upstream; default: the superuser
	Password string   // password of User, if Upstream asks for one
	OwnUsers bool     // clients keep their users, and User only looks up their passwords
	Settings []string // lines for the section [pgbouncer]; without pool_mode, it pools sessions
}

// Pooler is a running PgBouncer.
type Pooler struct {
	Addr string // host:port on which it listens

	dir     string
	process *child.Process
	log     strings.Builder // may only be read after the process has ended
}

// Program returns the name or the path of PgBouncer. RAFTPROXY_PGBOUNCER selects another one than that in PATH.
func Program() string { return cmp.Or(os.Getenv("RAFTPROXY_PGBOUNCER"), "pgbouncer") }

// Recent returns the path of a PgBouncer that tracks prepared statements, which needs version 1.21. "make setup"
// unpacks it. RAFTPROXY_PGBOUNCER selects another one.
func Recent() string {
	return cmp.Or(os.Getenv("RAFTPROXY_PGBOUNCER"), "/var/cache/raftproxy-pgbouncer/pgbouncer")
}

// New starts a PgBouncer that ends with the test, and returns its address. If the test fails, it shows the log.
func New(t testing.TB, o Options) (addr string) {
	t.Helper()
	need.Program(t, cmp.Or(o.Program, Program()))
	p, err := Start(o)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := p.Close(); err != nil {
			t.Error(err)
		} else if t.Failed() {
			t.Logf("log of PgBouncer:\n%s", &p.log)
		}
	})
	return p.Addr
}

// Start starts a PgBouncer, and waits until it listens. The caller must Close it.
func Start(o Options) (*Pooler, error) {
	port, err := pgtest.FreePort()
	if err != nil {
		return nil, err
	}
	p := &Pooler{Addr: fmt.Sprint("127.0.0.1:", port)}
	p.dir, err = os.MkdirTemp("", "pgbouncer")
	if err != nil {
		return nil, err
	}

	if err := p.launch(o, port); err != nil {
		return nil, errors.Join(err, os.RemoveAll(p.dir))
	}

	for end := time.Now().Add(poll.Limit); ; time.Sleep(10 * time.Millisecond) {
		c, err := net.Dial("tcp", p.Addr)
		if err == nil {
			return p, c.Close()
		}
		if !p.process.Running() || time.Now().After(end) {
			err = errors.Join(err, p.Close())
			return nil, fmt.Errorf("PgBouncer does not listen: %w\n%s", err, &p.log)
		}
	}
}

func (p *Pooler) launch(o Options, port int) error {
	host, upstreamPort, err := net.SplitHostPort(o.Upstream)
	if err != nil {
		return err
	}

	login := "user"
	if o.OwnUsers {
		login = "auth_user"
	}
	database := fmt.Sprintf("* = host=%s port=%s %s=%s", host, upstreamPort, login, cmp.Or(o.User, pgtest.Superuser))
	if o.Password != "" {
		database += " password='" + strings.ReplaceAll(o.Password, "'", "''") + "'"
	}

	lines := append([]string{
		"[databases]", database, "[pgbouncer]", "listen_addr = 127.0.0.1", fmt.Sprint("listen_port = ", port),
		"unix_socket_dir =", "auth_type = any",
	}, o.Settings...)
	if os.Geteuid() == 0 { // PgBouncer refuses to run as root
		lines = append(lines, "user = postgres")
	}

	file := filepath.Join(p.dir, "pgbouncer.ini")
	if err := os.WriteFile(file, []byte(strings.Join(lines, "\n")+"\n"), 0o600); err != nil {
		return err
	}

	cmd := exec.Command(cmp.Or(o.Program, Program()), file)
	cmd.Stdout, cmd.Stderr = &p.log, &p.log
	p.process, err = child.Start(cmd, syscall.SIGKILL)
	return err
}

// Close ends the process and removes its files.
func (p *Pooler) Close() error { return errors.Join(p.process.Kill(), os.RemoveAll(p.dir)) }
