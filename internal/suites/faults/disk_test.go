package faults

import (
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/testing/e2e"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/poll"
)

// diskRounds is how often each disk fault is repeated. A thorough test, -disk.rounds 100, takes an hour.
var diskRounds = flag.Int("disk.rounds", 1, "how often to repeat each fault of the disks of a group")

// disks is a group of real processes for the disk fault tests, which kill nodes and delete, replace or restore their
// data directories. It records every acknowledged set.
type disks struct {
	*testing.T
	*group.Group
	acknowledged map[string]string
	count        int
}

// set performs the given number of sets through a node, one SQL statement each, and records them as acknowledged.
func (d *disks) set(n *group.Node, keys int) {
	d.Helper()
	conn, err := pgx.Connect(d.Context(), n.URL())
	if err != nil {
		d.Fatal(err)
	}
	defer func() { _ = conn.Close(d.Context()) }()
	for range keys {
		d.count++
		key, value := "k"+strconv.Itoa(d.count%150), strconv.Itoa(d.count)
		if _, err := conn.Exec(d.Context(), "select raftable($1, $2)", pgx.QueryExecModeExec, key, value); err != nil {
			d.Fatalf("set through node %d: %v", n.ID, err)
		}
		d.acknowledged[key] = value
	}
}

// kill kills the nodes and removes their shared memory, as a power cut would.
func (d *disks) kill(nodes ...*group.Node) {
	d.Helper()
	for _, n := range nodes {
		if err := n.Kill(); err != nil {
			d.Fatal(err)
		}
		if err := os.RemoveAll(n.ShmPath()); err != nil {
			d.Fatal(err)
		}
	}
}

func (d *disks) start(nodes ...*group.Node) {
	d.Helper()
	for _, n := range nodes {
		if err := n.Start(d.Context()); err != nil {
			d.Fatal(err)
		}
	}
}

// empty removes the data directory of a node.
func (d *disks) empty(n *group.Node) {
	d.Helper()
	if err := os.RemoveAll(n.DataDir()); err != nil {
		d.Fatal(err)
	}
}

// wantNotReady waits until a node reports that it is not ready, with the given text in the reason. It then checks that
// ordinary SQL works on that node.
func (d *disks) wantNotReady(n *group.Node, words string) {
	d.Helper()
	poll.For(d.T, fmt.Sprintf("node %d says %q", n.ID, words), func() error {
		s, err := e2e.StatusOf(d.Context(), n.Client())
		if err == nil && (s.Ready || !strings.Contains(s.ReadyReason, words)) {
			err = fmt.Errorf("ready %v: %s", s.Ready, s.ReadyReason)
		}
		return err
	})
	if out := e2e.MustPsql(d.T, n.URL(), "select 6 * 7"); out != "42" {
		d.Errorf("ordinary SQL returns %q, want 42", out)
	}
}

// wantWaiting is like wantNotReady, and also checks that all raftable calls fail.
func (d *disks) wantWaiting(n *group.Node, words string) {
	d.Helper()
	d.wantNotReady(n, words)
	for _, call := range []string{"select raftable('k1')", "select * from raftable()", "select raftable('k1', 'lost')"} {
		_, err := e2e.Psql(d.Context(), n.URL(), call)
		if err == nil || !strings.Contains(err.Error(), "raftable is not available on this node yet") {
			d.Errorf("%s: got %v, want an error that the table is not available yet", call, err)
		}
	}
}

// replace runs "raftproxy members replace" for node n, which has a new data directory. It sends the command to the
// other given node, and retries until it succeeds.
func (d *disks) replace(by, n *group.Node) {
	d.Helper()
	poll.For(d.T, "the replacement", func() error {
		r := e2e.Run(d.T, nil, "members", "replace", strconv.FormatUint(n.ID, 10), "--admin", by.Admin)
		if r.Code != 0 {
			return errors.New(r.ErrOut)
		}
		return nil
	})
}

// check waits until all nodes are ready, and checks that each has everything that was acknowledged.
func (d *disks) check() {
	d.Helper()
	for _, n := range d.Nodes() {
		if err := n.WaitReady(d.Context()); err != nil {
			d.Fatal(err)
		}
	}

	for _, n := range d.Nodes() {
		poll.For(d.T, fmt.Sprintf("node %d has what the others have", n.ID), func() error {
			rows, err := e2e.Table(d.Context(), n.URL())
			if err != nil {
				return err
			}

			found := map[string]string{}
			for _, kv := range rows {
				found[kv[0]] = kv[1]
			}

			missing := 0
			for key, value := range d.acknowledged {
				if found[key] != value {
					missing++
				}
			}
			if missing > 0 {
				return fmt.Errorf("%d of %d acknowledged values are not there", missing, len(d.acknowledged))
			}
			return nil
		})
	}
}

// diskFaults lists disk fault scenarios for a group of three nodes. The group must work after each scenario. A scenario
// mainly damages the node in its parameter named "one". The test passes the leader as that node in every second
// scenario.
var diskFaults = []struct {
	name string
	do   func(d *disks, one, two, three *group.Node)
}{
	{"a volume is not mounted", func(d *disks, one, two, _ *group.Node) {
		d.set(one, 50)
		d.kill(one)
		d.empty(one)
		d.start(one)
		d.wantWaiting(one, "this data directory is new, but member "+strconv.FormatUint(one.ID, 10)+" of group")
		d.set(two, 50)
		d.replace(two, one)
		if err := one.WaitReady(d.Context()); err != nil {
			d.Fatal(err)
		}
		d.set(one, 50)
	}},
	{"the directory is removed while the node runs", func(d *disks, one, two, _ *group.Node) {
		d.set(one, 50)
		// Remove the directory in one step. Otherwise the node may save the first files again before the last are gone.
		if err := os.Rename(one.DataDir(), one.DataDir()+".removed"); err != nil {
			d.Fatal(err)
		}
		if err := os.RemoveAll(one.DataDir() + ".removed"); err != nil {
			d.Fatal(err)
		}
		const reason = "files of the data directory were moved or deleted"
		d.wantNotReady(one, reason)
		_, err := e2e.Psql(d.Context(), one.URL(), "select raftable('k1', 'lost')")
		if err == nil || !strings.Contains(err.Error(), reason) {
			d.Errorf("a set: got %v, want an error with %q", err, reason)
		}
		if _, err := e2e.Psql(d.Context(), two.URL(), "select raftable('k0')"); err != nil {
			d.Error(err)
		}
		d.kill(one)
		d.start(one)
		d.wantWaiting(one, "this data directory is new")
		d.replace(two, one)
	}},
	{"an older copy comes back", func(d *disks, one, _, _ *group.Node) {
		d.set(one, 30)
		d.putBack(one, func() { d.set(one, 100) }, func() {})
		if err := one.WaitReady(d.Context()); err != nil {
			d.Fatal(err)
		}
		d.set(one, 30)
	}},
	{"an older copy comes back, and another node leads", func(d *disks, one, two, three *group.Node) {
		d.set(one, 30)
		d.putBack(one, func() { d.set(one, 100) }, func() {
			d.kill(two, three)
			d.start(two, three)
		})
	}},
	{"a node loses its disk while another one lags behind", func(d *disks, one, two, three *group.Node) {
		d.kill(three)
		poll.For(d.T, "sets without the third one", func() error {
			_, err := e2e.Psql(d.Context(), one.URL(), "select raftable('ping', 'x')")
			return err
		})
		d.set(one, 100)
		d.kill(two)
		d.empty(two)
		d.kill(one)
		d.start(two, three)
		d.wantWaiting(two, "this data directory is new")
		d.wantWaiting(three, fmt.Sprintf("%d (%s)", one.ID, one.Raft))
		d.start(one)
		d.replace(one, two)
	}},
	{"all are killed", func(d *disks, one, two, three *group.Node) {
		d.set(one, 50)
		d.kill(one, two, three)
		d.start(one, two, three)
		// After the restart, gets may fail for a while. The first one that succeeds must return the last acknowledged
		// value.
		key := "k" + strconv.Itoa(d.count%150)
		poll.For(d.T, "a first get", func() error {
			out, err := e2e.Psql(d.Context(), one.URL(), "select raftable('"+key+"')")
			if err == nil && out != d.acknowledged[key] {
				d.Fatalf("%s is %q, %q was acknowledged", key, out, d.acknowledged[key])
			}
			return err
		})
	}},
}

// putBack reverts a node to an older copy of its data directory. It copies the directory while the node runs, and calls
// then(). It then kills the node, restores the copy, calls before(), and starts the node.
func (d *disks) putBack(n *group.Node, then, before func()) {
	d.Helper()
	old := filepath.Join(n.Dir(), "copy")
	snapshots := func() []string {
		names, _ := filepath.Glob(filepath.Join(n.DataDir(), "raft", "*", "*", "*", "snapshot-part-*", "*", "*"))
		return names
	}

	// cp fails if files disappear while it copies them; then the copy is repeated. The copied log must not refer to a
	// snapshot that was not copied.
	poll.For(d.T, "a copy", func() error {
		if err := os.RemoveAll(old); err != nil {
			return err
		}
		before := snapshots()
		out, err := exec.Command("cp", "-a", n.DataDir(), old).CombinedOutput()
		if err != nil {
			return fmt.Errorf("%w: %s", err, out)
		}
		if !slices.Equal(before, snapshots()) {
			return errors.New("the snapshots keep changing")
		}
		return nil
	})

	then()
	d.kill(n)
	d.empty(n)
	if err := os.Rename(old, n.DataDir()); err != nil {
		d.Fatal(err)
	}
	before()
	d.start(n)
}

// TestDisks checks that no acknowledged set is lost when the data directories of leaders and followers are removed,
// replaced or restored from older copies. It runs with and without Raft snapshots.
func TestDisks(t *testing.T) {
	need.CI(t)
	t.Parallel()
	for name, args := range map[string][]string{
		"log":       nil,
		"snapshots": {"--raft-snapshot-entries=40", "--raft-log-overhead=10"},
	} {
		t.Run(name, func(t *testing.T) {
			g := e2e.NewGroup(t, group.Options{Nodes: 3, Args: func(n *group.Node) []string {
				return append(e2e.PatientSets(n), args...)
			}})

			d := &disks{T: t, acknowledged: map[string]string{}, Group: g}
			for round := range *diskRounds {
				for i, fate := range diskFaults {
					leader, err := d.Leader(t.Context())
					if err != nil {
						t.Fatal(err)
					}
					first := int(leader.ID-1) + (round+i)%2
					at := func(n int) *group.Node { return d.Nodes()[(first+n)%3] }
					fate.do(d, at(0), at(1), at(2))
					d.check()
					if t.Failed() {
						t.Fatalf("round %d failed after the fault %q", round+1, fate.name)
					}
				}
			}
			t.Logf("%d sets acknowledged in %d rounds, none lost", d.count, *diskRounds)
		})
	}
}
