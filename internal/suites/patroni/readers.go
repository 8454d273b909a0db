package main

import (
	"errors"
	"os"
	"path/filepath"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
)

// lagBesideReader cuts a standby off from the primary. Its idle reader must move, and the other standby's must stay.
func lagBesideReader(t *trial) {
	t.restartNodes(func(m *machine) []string { return append(t.usualSettings(m), "--standby-max-lag", "1MiB") })
	moves, stays := t.readerOn(t.spare), t.readerOn(t.standby)

	unblock := t.blockReplication(t.spare)
	defer unblock()
	t.do("write more than the limit", func() error {
		return pgtest.Execute(t.ctx, t.primary.direct(), "CREATE TABLE bulk AS SELECT generate_series(1, 100000)")
	})

	t.await("the reader's session has ended", serveLimit, func() error {
		if moves.Ping(t.ctx) == nil {
			return errors.New("it is open")
		}
		return nil
	})
	t.do("check the other reader", func() error { return errors.Join(stays.Ping(t.ctx), stays.Close(t.ctx)) })
}

// readerOn connects until it gets a session on a certain standby, without naming it.
func (t *trial) readerOn(standby *machine) (conn *pgx.Conn) {
	t.await("a reader gets "+standby.String(), serveLimit, func() (err error) {
		conn, err = pgx.Connect(t.ctx, t.primary.proxied()+"&connect_timeout=10&raftable.target=standby")
		if err != nil {
			return err
		}
		var address string
		err = conn.QueryRow(t.ctx, "SELECT host(inet_server_addr())").Scan(&address)
		if address != standby.address() {
			return errors.Join(err, conn.Close(t.ctx), errors.New("it gets "+address))
		}
		return nil
	})
	return conn
}

// changePassword changes the password of the role raftproxy as in docs/high-availability.md. Readers must reach a
// standby all the time.
func changePassword(t *trial) {
	file := filepath.Join(t.primary.dir, "raftproxy.yaml")
	configure := func(secret string) {
		t.do("write the settings", func() error { return os.WriteFile(file, []byte("upstream-password: "+secret), 0o644) })
	}
	expectReaders := func() {
		for range 15 {
			t.observe(time.Second)
			t.do("connect a reader", func() error {
				_, err := t.serverForReaders(t.primary)
				return err
			})
		}
	}
	configure(password)
	t.restartNodes(func(m *machine) []string {
		return append(without(t.usualSettings(m), "--upstream-password"), "--config", file)
	})

	began := time.Now()
	t.do("change the password", func() error {
		return pgtest.Execute(t.ctx, t.primary.direct(), "ALTER ROLE raftproxy PASSWORD 'changed'")
	})
	expectReaders()

	configure("changed")
	for _, m := range t.machines {
		m.services["raftproxy"].signal(syscall.SIGHUP)
	}
	expectReaders()
	t.expectKept(began, t.clients)
}
