package main

import (
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
)

// poolers has the scenarios for the section "PgBouncer" in docs/patroni.md.
var poolers = []scenario{
	{options{name: "pooler-in-front", unprepared: true, synchronous: true, timing: shortTTL}, restartBehindPoolers},
	{options{name: "pooler-behind", unprepared: true, synchronous: true, timing: shortTTL}, pausePoolersBehindNodes},
}

// unnamedStatements is the parameter of a URL with which pgx prepares no named statements.
const unnamedStatements = "&default_query_exec_mode=exec"

// poolerLimit is how long a pooler's clients may still fail after their node is back. It is about half of
// PgBouncer's default server_login_retry.
const poolerLimit = 7 * time.Second

// restartBehindPoolers restarts one node after the other, as in an upgrade. The clients of its PgBouncer must continue
// soon after its own. With PAUSE, they must have no error.
func restartBehindPoolers(t *trial) {
	t.startPoolers(proxyPort)
	var pooled []*client
	for _, m := range t.machines {
		one := newClient(len(t.clients), m)
		one.port = poolerPort
		one.URL = m.url(poolerPort) + "&connect_timeout=10"
		one.patience = stepLimit // it waits during PAUSE
		t.startClient(one)
		pooled = append(pooled, one)
	}
	t.expectServed(t.primary, pooled)

	for _, one := range pooled {
		t.restartNode(one.through, t.usualSettings)
		since := time.Now()
		t.await("the pooler's client continues", poolerLimit, func() error {
			if len(one.rowsFrom(t.primary, since)) == 0 {
				return fmt.Errorf("%v cannot write, although the node has been back for %v", one, poolerLimit)
			}
			return nil
		})
	}

	began := time.Now()
	for _, m := range t.machines {
		t.tellPoolers("PAUSE", m)
		t.restartNode(m, t.usualSettings)
		t.tellPoolers("RESUME", m)
	}
	t.expectKept(began, pooled)
}

// pausePoolersBehindNodes pauses the application's database in a PgBouncer in front of each server. The nodes must stay
// ready, and a reader of that database must keep its session.
func pausePoolersBehindNodes(t *trial) {
	t.do("create the database", func() error { return pgtest.Execute(t.ctx, t.primary.direct(), "CREATE DATABASE app") })
	t.startPoolers(5432)
	t.restartNodes(func(m *machine) []string {
		settings := t.usualSettings(m)
		for i := range settings {
			settings[i] = strings.ReplaceAll(settings[i], ":5432", fmt.Sprint(":", poolerPort))
		}
		return settings
	})

	var reader *pgx.Conn
	t.await("a reader gets a standby", serveLimit, func() (err error) {
		reader, err = pgx.Connect(t.ctx, t.primary.proxied()+"&dbname=app&connect_timeout=10&raftable.target=standby")
		if err != nil {
			return err
		}
		if _, err := reader.Exec(t.ctx, "DO $$ BEGIN ASSERT pg_is_in_recovery(); END $$"); err != nil {
			return errors.Join(err, reader.Close(t.ctx))
		}
		return nil
	})

	began := time.Now()
	t.tellPoolers("PAUSE app", t.machines...)
	t.observe(closeLimit + exposure)
	for _, m := range t.machines {
		t.run(m, t.binary, "status", "--ready")
	}
	t.tellPoolers("RESUME app", t.machines...)
	t.do("check the reader", func() error { return errors.Join(reader.Ping(t.ctx), reader.Close(t.ctx)) })
	t.expectKept(began, t.clients)
}

// startPoolers starts PgBouncer on all machines. Each connects to a port of its own machine.
func (t *trial) startPoolers(serverPort int) {
	for _, m := range t.machines {
		t.do(fmt.Sprintf("start PgBouncer on %v", m), func() error { return t.startPgBouncer(t.ctx, m, serverPort) })
	}
}

// tellPoolers runs a command in the console of PgBouncer.
func (t *trial) tellPoolers(command string, on ...*machine) {
	for _, m := range on {
		t.run(m, t.program("psql"), "-c", command, m.url(poolerPort)+"&dbname=pgbouncer")
	}
}
