package docs

import (
	"errors"
	"maps"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/poll"
)

// TestWitness installs two database machines and a witness. The operator mistypes the witness's address, and corrects
// it after the other machines have started. The witness must pass the same access checks as the other machines. Each
// machine is then destroyed and rebuilt in turn, and no acknowledged write may be lost.
func TestWitness(t *testing.T) {
	need.Night(t, "it waits for two failovers, and rebuilds three machines")
	t.Parallel()
	n := newNetwork(t, debianFiles(t, *guideSystem))
	n.witness = "db3"
	command := regexp.MustCompile("`(raftproxy init --patroni .*?)`").
		FindStringSubmatch(sections(t, "machines.md", "Add a witness"))[1]
	guide := stepsIn(regexp.MustCompile("(?m)^raftproxy init .*").ReplaceAllString(
		sections(t, "install.md", "Install raftproxy", "With Patroni"), strings.Replace(command, ".0.3", ".0.33", 1)))
	start := slices.IndexFunc(guide, func(s step) bool { return strings.Contains(s.script, "systemctl enable") })

	n.follow(t, guide[:start-1]...)
	n.run(t, "db2", guide[start-1].script)
	said := n.run(t, "db3", "if "+strings.TrimSpace(guide[start-1].script)+"; then exit 1; fi")
	if !strings.Contains(said, "machines.md#change-an-address") {
		t.Errorf("the refusal does not lead to the procedure: %s", said)
	}
	n.follow(t, step{[]string{"db1", "db2"}, guide[start].script})

	n.setEditor(t, "db1", `sed -i s/10.0.0.33/10.0.0.3/ "$1"`)
	correction := blocksIn(sections(t, "machines.md", "Change an address"))[0]
	n.follow(t, stepsIn("```sh\n"+strings.Replace(correction, "init\n", "init --renew server\n", 1)+"```")...)
	n.follow(t, step{n.names(), "systemctl stop patroni\nsystemctl try-restart raftproxy"})
	n.finishGuide(t, guide[start:])
	n.waitForNoProblem(t)
	n.checkClosed(t)
	n.run(t, "db1", `PGPASSWORD=secret psql -c "SELECT 1" `+
		`"host=10.0.0.3 port=6432 user=app dbname=postgres sslmode=verify-full sslrootcert=group/server/ca.crt"`)

	backup := n.backUpGroupDir(t)
	w := n.startWriters(t, n.names()...)
	roles := n.waitForCluster(t)
	for _, lost := range []string{n.witness, roles[1], roles[0]} {
		n.destroy(t, lost)
		for _, name := range n.names() {
			w.waitForWrite(t, name)
		}
		n.rebuild(t, lost, backup)
	}
	w.checkNothingLost(t, n.witness)
}

// TestWitnessAddedLater adds a witness to two running machines, and moves the standby to another subnet. Then it
// replaces the secrets, as after a leak of the group directory. Each old secret must work before that, and fail
// afterwards.
func TestWitnessAddedLater(t *testing.T) {
	need.Night(t, "it installs three machines, and restarts the cluster")
	t.Parallel()
	n := newNetwork(t, debianFiles(t, *guideSystem))
	n.destroy(t, "db3")
	withoutDB3 := strings.NewReplacer(" db3=10.0.0.3", "", "scp group/db3.tar db3:", "", ", db3", "", "0.0.3", "0.0.2")
	guide := stepsIn(withoutDB3.Replace(sections(t, "install.md", "Install raftproxy", "With Patroni")))
	if said := n.finishGuide(t, guide); !strings.Contains(said, "--witness NAME=ADDRESS") {
		t.Errorf("init does not warn of two machines: %s", said)
	}

	w := n.startWriters(t, "db1", "db2")
	w.undisturbed(t, "the addition of the witness", n.names(), func() {
		n.witness = "db3"
		n.bootWithPackages(t, "db3")
		n.followAddition(t, stepsIn(sections(t, "machines.md", "Add a witness")))
		n.waitForNoProblem(t)
	})
	n.startWriters(t, "db3")

	// The manual's example moves db3. Here, the commands run on db1, which must keep its address, so db2 must be the
	// standby that moves.
	n.makePrimary(t, "db1")
	n.move(t, "db2", "10.0.1.2")
	n.setEditor(t, "db1", `sed -i s/10.0.0.2/10.0.1.2/ "$1"`)
	swap := strings.NewReplacer("db2", "db3", "db3", "db2", "10.0.0.3", "10.0.0.2", "10.0.1.3", "10.0.1.2")
	n.follow(t, stepsIn(swap.Replace(sections(t, "machines.md", "Change an address")))...)
	n.waitForNoProblem(t)
	n.makePrimary(t, "db2")
	w.waitForWrite(t, "db3")

	n.replaceSecrets(t, false)
	w.checkNothingLost(t, "db3")
}

// installCommit is the release that introduced init.
const installCommit = "a15ffad87c12259198c84c120a162e7b41a9b7d1"

// TestReleasedInstallation sets up a cluster with the package and the guide of installCommit, edits the settings, and
// upgrades twice. The commands in that commit's manual must still renew the certificates, rebuild a machine and add a
// machine. Then one of the original members is removed, the group directory is lost, and the secrets are replaced. The
// edits must survive all of this.
func TestReleasedInstallation(t *testing.T) {
	need.Night(t, "it installs five machines, and restarts the cluster")
	t.Parallel()
	n := newNetwork(t, debianFiles(t, *guideSystem))
	earlier := earlierPackage(t, installCommit)
	for _, name := range n.names() {
		shell(t, earlier, "cp -r . "+n.home(name)+"/earlier")
	}
	released := func(page string, headings ...string) []step {
		text, err := exec.CommandContext(t.Context(), "git", "show", installCommit+":docs/"+page).Output()
		must(t, err)
		return stepsIn(strings.ReplaceAll(sectionsIn(t, string(text), headings...), "./bin/", "./earlier/"))
	}

	const edit = `sed -i 's|data_dir: .*|data_dir: /var/lib/postgresql/ours|' /etc/patroni/config.yml
grep -q ^max-clients /etc/raftproxy/raftproxy.yaml || echo 'max-clients: 777' >>/etc/raftproxy/raftproxy.yaml`
	// withEdits changes the steps so that the settings files are edited by hand after each run of unpack. If unpack
	// refuses because of such edits, the steps run it again with --force, as the manual says.
	withEdits := func(steps []step) []step {
		for i := range steps {
			steps[i].script = regexp.MustCompile(`raftproxy unpack \S+`).
				ReplaceAllString(steps[i].script, "$0 || $0 --force\n"+edit)
		}
		return steps
	}
	n.finishGuide(t, withEdits(released("install.md", "Install raftproxy", "With Patroni")))
	current, err := upgradePackage()
	must(t, err)
	for _, name := range n.names() {
		shell(t, current, "cp -r . "+n.home(name)+"/current")
	}
	for _, upgrade := range []string{upgradeAllAtOnce, sections(t, "upgrading.md", "Upgrade a group")} {
		n.follow(t, stepsIn(strings.ReplaceAll(upgrade, "./bin/", "./current/"))...)
	}
	n.follow(t, stepsIn(sections(t, "migrate.md", "Patroni's packages"))...)
	n.run(t, "db1", "apt-mark showmanual | grep -x python3-etcd")
	n.run(t, "db1", "raftproxy --version | grep 1.98.0; raftproxy init | grep 'are up to date'")

	w := n.startWriters(t, "db2")
	n.follow(t, released("runbooks.md", "Certificates expire")...)
	n.makePrimary(t, "db2")
	backup := n.backUpGroupDir(t)
	n.destroy(t, "db1")
	n.bootWithPackages(t, "db1")
	n.restoreGroupDir(t, backup, "db1")
	n.follow(t, withEdits(released("patroni.md", "Rebuild a machine"))...)
	n.bootWithPackages(t, "db4")
	n.followAddition(t, withEdits(released("patroni.md", "Add a machine")))

	n.removeDB3(t, withEdits(stepsIn(sections(t, "machines.md", "Remove a machine"))))
	if got := n.sql(t, "db1", "SELECT count(*) FROM pg_hba_file_rules WHERE address = '10.0.0.3'"); got != "0" {
		t.Errorf("pg_hba has %s lines for the removed machine", got)
	}

	// Imitate a newer PostgreSQL, which the bin_dir setting must not point to.
	n.run(t, "db1", "mkdir -p /usr/lib/postgresql/99/bin; touch /usr/lib/postgresql/99/bin/postgres")
	n.replaceSecrets(t, true)
	for _, name := range n.names() {
		n.run(t, name, "grep -x 'max-clients: 777' /etc/raftproxy/raftproxy.yaml")
		if got := n.sql(t, name, "SHOW data_directory"); got != "/var/lib/postgresql/ours" {
			t.Errorf("the server on %s uses %s", name, got)
		}
	}

	// The group directory that was created for the new secrets must also work for rebuilding a machine. Apply the
	// Patroni settings from docs/migrate.md only now, so that the replacement of the secrets was tested without them.
	n.follow(t, stepsIn(sections(t, "migrate.md", "Patroni's settings"))...)
	backup = n.backUpGroupDir(t)
	n.makePrimary(t, "db2")
	n.destroy(t, "db1")
	n.rebuild(t, "db1", backup)
	n.run(t, "db1", `grep -F '"basebackup": {"checkpoint": "fast"}' /var/lib/postgresql/patroni/patroni.dynamic.json`)
	n.startWriters(t, "db1")
	w.checkNothingLost(t, "db1")
}

// removeDB3 follows the steps of a removal.
func (n *network) removeDB3(t *testing.T, steps []step) {
	t.Helper()
	n.setEditor(t, "db1", `sed -i '/- name: db3$/a\      removed: true' "$1"`)
	n.follow(t, steps...)
	n.destroy(t, "db3")
	n.waitForNoProblem(t)
}

// names returns the names of the running machines.
func (n *network) names() []string { return slices.Sorted(maps.Keys(n.machines)) }

// setEditor replaces the operator's editor with a script.
func (n *network) setEditor(t *testing.T, name, script string) {
	t.Helper()
	n.run(t, name, "rm -f /usr/bin/editor; cat >/usr/bin/editor <<'E'\n#!/bin/sh\n"+script+
		"\nE\nchmod 755 /usr/bin/editor")
}

// waitForNoProblem waits until all servers replicate, and no node reports a problem other than Debian's old Patroni.
func (n *network) waitForNoProblem(t *testing.T) {
	t.Helper()
	if !n.withoutPatroni {
		n.waitForCluster(t)
	}
	for name, d := range n.machines {
		poll.For(t, "the status of "+name+" has no problem", func() error {
			out, err := d.try("raftproxy status")
			if err != nil || strings.Count(out, "PROBLEM") > strings.Count(out, "Upgrade Patroni to version") {
				return errors.New(out)
			}
			return nil
		})
	}
}

// makePrimary makes the given machine's server the primary by a switchover. Only the synchronous standby can take over,
// so it first gives the machine that role.
func (n *network) makePrimary(t *testing.T, name string) {
	t.Helper()
	roles := n.waitForCluster(t)
	if roles[0] == name {
		return
	}
	n.makeSynchronous(t, name)
	n.run(t, name, patronictl+"switchover --force --candidate "+name)
	poll.Until(t, name+" leads", func() bool { return n.waitForCluster(t)[0] == name })
}

// awaitLoss waits until the other nodes have noticed that a machine is dead, which takes seconds. Until then, they
// would refuse to replace it.
func (n *network) awaitLoss(t *testing.T, lost string) {
	t.Helper()
	for name, d := range n.machines {
		poll.Until(t, name+" has no connection from "+lost, func() bool {
			return d.configure(t, "ss --no-header --tcp state established sport = :7001 dst "+n.addresses[lost]) == ""
		})
	}
}

// rebuild follows "Rebuild a machine" for any machine, with a backup of the directory.
func (n *network) rebuild(t *testing.T, name, backup string) {
	t.Helper()
	other := n.names()[0]
	n.awaitLoss(t, name)
	n.bootWithPackages(t, name)
	n.restoreGroupDir(t, backup, name)
	adapt := strings.NewReplacer("db1", name, "db2", other, "replace 1", "replace "+name[2:])
	n.follow(t, stepsIn(adapt.Replace(sections(t, "machines.md", "Rebuild a machine")))...)
	n.waitForNoProblem(t)
}
