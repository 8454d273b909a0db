package main

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
)

// This file has the steps of the scenarios: the commands of a DBA, and the waits for their effects.

// stop ends a service, and keeps it down until start is called.
func (t *trial) stop(name string, sig syscall.Signal, on ...*machine) {
	for _, m := range on {
		s := m.services[name]
		t.do(fmt.Sprintf("stop %s on %v (%v)", name, m, sig), func() error {
			s.hold()
			s.signal(sig)
			return nil
		})
		t.await("it has ended", stepLimit, func() error {
			if s.running() {
				return errors.New("it is still running")
			}
			return nil
		})
	}
}

func (t *trial) start(name string, on ...*machine) {
	for _, m := range on {
		t.do(fmt.Sprintf("start %s on %v", name, m), func() error {
			m.services[name].release()
			return nil
		})
	}
}

func (t *trial) isolate(m *machine) {
	t.do(fmt.Sprintf("isolate %v", m), func() error { return t.loseAll(m, 1) })
}

func (t *trial) reconnect(m *machine) {
	t.do(fmt.Sprintf("reconnect %v", m), func() error { return t.loseAll(m, -1) })
}

// run runs a command in the directory of a machine.
func (t *trial) run(m *machine, command ...string) { t.runWithInput(m, "", command...) }

func (t *trial) runWithInput(m *machine, input string, command ...string) {
	t.do(fmt.Sprintf("%v: %s", m, strings.Join(command, " ")), func() error {
		ctx, cancel := context.WithTimeout(t.ctx, stepLimit)
		defer cancel()
		cmd := m.command(ctx, command...)
		cmd.Stdin = strings.NewReader(input)
		if out, err := cmd.CombinedOutput(); err != nil {
			return fmt.Errorf("%w: %s", err, out)
		}
		return nil
	})
}

// program returns the path of a PostgreSQL program.
func (t *trial) program(name string) string {
	path, err := pgtest.Program(name)
	if t.failed == nil {
		t.failed = err
	}
	return path
}

// pgCtl runs pg_ctl on the data directory.
func (t *trial) pgCtl(m *machine, args ...string) {
	t.run(m, append([]string{t.program("pg_ctl"), "-D", m.dataDir(), "-l", "manual.log"}, args...)...)
}

// noStandby is the option with which a server acknowledges commits without a standby.
const noStandby = "-c synchronous_standby_names="

// backUp takes a base backup of the primary, on its own machine.
func (t *trial) backUp() {
	t.run(t.primary, t.program("pg_basebackup"), "--no-sync", "--checkpoint=fast", "-D", "backup",
		"-d", fmt.Sprintf("host=%s user=replicator password=%s", t.primary.address(), password))
}

// restore replaces the data of the primary with the backup, and starts it by hand, on a new timeline.
func (t *trial) restore() {
	m := t.primary
	t.run(m, "rm", "-r", m.dataDir())
	t.run(m, "cp", "-a", "backup", m.dataDir())
	t.run(m, "touch", filepath.Join(m.dataDir(), "recovery.signal"))
	t.pgCtl(m, "start",
		"-o", noStandby+" -c restore_command=false -c recovery_target=immediate -c recovery_target_action=promote")
	t.awaitWritable(m)
}

// awaitWritable waits until a server accepts writes from a direct connection.
func (t *trial) awaitWritable(m *machine) {
	t.await(fmt.Sprintf("%v accepts writes", m), stepLimit, func() error {
		return pgtest.Execute(t.ctx, m.direct()+"&synchronous_commit=local&connect_timeout=10",
			"INSERT INTO probes VALUES ('')")
	})
}

// stopCluster stops Patroni, and with it PostgreSQL, on all machines. The primary is last, so there is no failover.
func (t *trial) stopCluster() { t.stop("patroni", syscall.SIGTERM, t.spare, t.standby, t.primary) }

// recreateCluster removes Patroni's keys and the data of the standbys, and starts Patroni on the data of the primary.
func (t *trial) recreateCluster() {
	t.runWithInput(t.primary, fmt.Sprintf("%s\nYes I am aware\n%v\n", scope, t.primary),
		patroniCommand("patronictl", "-c", t.primary.patroniConfig(), "remove", scope)...)
	for _, m := range t.others(t.primary) {
		t.run(m, "rm", "-r", m.dataDir())
	}
	t.start("patroni", t.primary)
	t.awaitLeader(t.primary)
	t.start("patroni", t.standby, t.spare)
}

// awaitLeader waits until Patroni reports a candidate as the leader, and returns that machine.
func (t *trial) awaitLeader(candidates ...*machine) (leader *machine) {
	t.await(fmt.Sprintf("one of %v leads", candidates), stepLimit, func() (err error) {
		for _, m := range candidates {
			leader, err = m, m.call(t.ctx, http.MethodGet, "/primary", nil, nil)
			if err == nil {
				break
			}
		}
		return err
	})
	return leader
}

// awaitNoLeader waits until the leader key has expired.
func (t *trial) awaitNoLeader() {
	t.await("the leader key has expired", stepLimit, func() error {
		var status struct {
			Unlocked bool `json:"cluster_unlocked"`
		}
		if err := t.standby.call(t.ctx, http.MethodGet, "/patroni", nil, &status); err != nil || status.Unlocked {
			return err
		}
		return errors.New("it exists")
	})
}

// configure changes Patroni's dynamic configuration through a machine.
func (t *trial) configure(m *machine, change map[string]any) {
	t.do(fmt.Sprintf("configure %v", change), func() error {
		return m.call(t.ctx, http.MethodPatch, "/config", change, nil)
	})
}

// pause pauses the cluster, and waits until each Patroni knows it.
func (t *trial) pause() {
	t.configure(t.primary, map[string]any{"pause": true})
	t.await("all members are paused", stepLimit, func() error {
		for _, m := range t.machines {
			var status struct{ Pause bool }
			if err := m.call(t.ctx, http.MethodGet, "/patroni", nil, &status); err != nil {
				return err
			}
			if !status.Pause {
				return fmt.Errorf("%v is not paused", m)
			}
		}
		return nil
	})
}

// resume ends a pause, without the Patroni of the primary.
func (t *trial) resume() { t.configure(t.standby, map[string]any{"pause": nil}) }

// replaceCertificate installs a certificate for the REST API on all machines, and returns when it expires.
func (t *trial) replaceCertificate(life time.Duration) time.Time {
	expiry := time.Now().Add(life).Truncate(time.Second)
	t.do("issue a certificate that expires at "+expiry.Format(time.DateTime), func() error {
		if err := t.issue(expiry); err != nil {
			return err
		}
		for _, m := range t.machines {
			m.services["patroni"].signal(syscall.SIGHUP)
		}
		return nil
	})
	t.await("all members use it", stepLimit, func() error {
		for _, m := range t.machines {
			got, err := m.expiry()
			if err != nil {
				return err
			}
			if !got.Equal(expiry) {
				return fmt.Errorf("the certificate of %v expires at %v", m, got)
			}
		}
		return nil
	})
	return expiry
}

// expireCertificate lets the certificate of the REST API expire while it is in use, and returns when it did.
func (t *trial) expireCertificate() time.Time {
	expiry := t.replaceCertificate(10 * time.Second)
	t.observe(time.Until(expiry))
	return expiry
}
