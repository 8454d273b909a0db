package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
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
	// Patroni leaves empty targets in the file of a former standby. PostgreSQL accepts a target only after them.
	t.run(m, "sed", "-i", "$a recovery_target = immediate", filepath.Join(m.dataDir(), "postgresql.conf"))
	t.pgCtl(m, "start", "-o", noStandby+" -c restore_command=false -c recovery_target_action=promote")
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
		"patronictl", "-c", t.primary.patroniConfig(), "remove", scope)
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
			leader = m
			err = m.call(t.ctx, http.MethodGet, "/primary", nil, nil)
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

// patronictl runs patronictl on the machine of the first primary.
func (t *trial) patronictl(args ...string) {
	t.run(t.primary, append([]string{"patronictl", "-c", t.primary.patroniConfig()}, args...)...)
}

// awaitOutput waits until the output of a command contains a text, or no longer does. It ignores the exit code.
func (t *trial) awaitOutput(m *machine, text string, want bool, command ...string) {
	t.await(fmt.Sprintf("the output of %s has %q: %v", command[1], text, want), serveLimit, func() error {
		out, _ := m.command(t.ctx, command...).CombinedOutput()
		if len(out) == 0 || strings.Contains(string(out), text) != want {
			return fmt.Errorf("it is: %s", out)
		}
		return nil
	})
}

// editPatroni changes the file with the configuration of a Patroni.
func (t *trial) editPatroni(m *machine, edit func(config object)) {
	t.do(fmt.Sprintf("edit the configuration of %v", m), func() error {
		var config object
		text, err := os.ReadFile(m.patroniConfig())
		if err := errors.Join(err, json.Unmarshal(text, &config)); err != nil {
			return err
		}
		edit(config)
		text, err = json.MarshalIndent(config, "", "  ")
		return errors.Join(err, os.WriteFile(m.patroniConfig(), text, 0o644))
	})
}

// tag sets a tag of a member, and waits until the member has published it.
func (t *trial) tag(m *machine, name string) {
	t.editPatroni(m, func(config object) { config["tags"] = object{name: true} })
	m.services["patroni"].signal(syscall.SIGHUP)
	t.awaitMember(m, "has the tag "+name, func(one member) bool { return one.Tags[name] == true })
}

// awaitMember waits until the key of a member fulfills a condition.
func (t *trial) awaitMember(m *machine, name string, condition func(member) bool) {
	t.await(fmt.Sprintf("%v %s", m, name), stepLimit, func() error {
		all, err := t.members(t.ctx)
		if !slices.ContainsFunc(all, func(one member) bool { return one.Name == m.String() && condition(one) }) {
			return errors.Join(err, fmt.Errorf("the members are %+v", all))
		}
		return nil
	})
}

// restartNodes restarts raftproxy on one machine after the other, with the settings that a function returns.
func (t *trial) restartNodes(settings func(*machine) []string) {
	for _, m := range t.machines {
		t.restartNode(m, settings)
	}
}

// restartNode restarts raftproxy on a machine, and waits until its client can write.
func (t *trial) restartNode(m *machine, settings func(*machine) []string) {
	t.stop("raftproxy", syscall.SIGTERM, m)
	m.services["raftproxy"].setCommand(append([]string{t.binary, "serve"}, settings(m)...))
	t.start("raftproxy", m)
	t.expectServed(t.primary, t.clients[m.number-1:m.number])
}

// usualSettings returns the flags with which the node on a machine was first started.
func (t *trial) usualSettings(m *machine) []string { return t.settings(m, t.machines) }

// changePrimary switches over to the synchronous standby, which must get the clients.
func (t *trial) changePrimary() {
	t.await("the cluster is complete", stepLimit, func() error { return t.incomplete(t.ctx) })
	t.do("find the standby", t.findRoles)
	t.do("switch over", func() error { return t.switchOver(t.ctx) })
	t.primary, t.standby = t.standby, t.primary
	t.awaitLeader(t.primary)
}

// blockReplication drops the packets from the primary's server to other machines, until unblock is called.
func (t *trial) blockReplication(to ...*machine) (unblock func()) {
	from := t.primary
	allow := func(yes bool) {
		for _, m := range to {
			t.do(fmt.Sprintf("let PostgreSQL's packets pass from %v to %v: %v", from, m, yes), func() error {
				return from.replicate(m, yes)
			})
		}
	}
	allow(false)
	return func() { allow(true) }
}
