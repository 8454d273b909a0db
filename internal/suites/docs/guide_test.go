package docs

import (
	"errors"
	"flag"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/poll"
)

var guideSystem = flag.String("guide.system", "guide",
	"the system of internal/tools/debian.sh on which the guide with Patroni runs, such as guide-trixie")

// TestFirstGroup follows docs/install.md for existing servers, without Patroni. It then upgrades the group: the first
// upgrade must stop because a member is down, and the second must complete. Finally it runs each certificate renewal
// twice, adds a member in another subnet, and uninstalls raftproxy.
func TestFirstGroup(t *testing.T) {
	need.CI(t)
	t.Parallel()
	n := newNetwork(t, debianWithPostgres(t))
	n.withoutPatroni = true
	install := stepsIn(sections(t, "install.md", "Install raftproxy"))
	n.follow(t, install...)
	for _, s := range ownPostgresGuide(t) {
		said := n.follow(t, s)
		if strings.Contains(s.script, "SELECT raftable('maintenance', timeout_ms => 5000)") &&
			!strings.Contains(said, "\n on\n") {
			t.Errorf("the get on %v prints %q, want the value on", s.machines, said)
		}
	}
	n.waitForNoProblem(t)
	n.wantChecksToStop(t)
	n.follow(t, stepsIn(sections(t, "upgrading.md", "Upgrade a group"))...)
	for range 2 {
		n.renew(t, sections(t, "tls.md", renewalHeading), "members", "7001")
		n.renewPostgres(t)
	}
	n.follow(t, step{[]string{"db1"}, "systemctl restart raftproxy; raftproxy status --wait 5m"})

	n.boot(t, "db4")
	n.follow(t, only("db4", install)...)
	n.createRoles(t, "db4", n.run(t, "db1", "cat group/passwords/raftproxy"))
	n.follow(t, only("db4", stepsIn(certificateCopy(t)))...)
	n.follow(t, stepsIn(sections(t, "machines.md", "Add a machine"))...)
	for name := range n.machines {
		n.run(t, name, "grep -x 'table-role: raftable' /etc/raftproxy/raftproxy.yaml")
		if got := n.run(t, name, "raftproxy get maintenance"); got != "on" {
			t.Errorf("%s reads %q, want on", name, got)
		}
	}

	n.remove(t, "db1", "db2", "db3", "db4")
}

// createRoles creates the roles that table-role needs on the independent server of a further machine.
func (n *network) createRoles(t *testing.T, name, password string) {
	t.Helper()
	n.run(t, name, `cd /; runuser -u postgres -- psql -c "CREATE ROLE raftable" `+
		`-c "CREATE ROLE raftproxy LOGIN PASSWORD '`+password+`'"`)
}

// wantChecksToStop checks that the manual's upgrade and downgrade commands are safe while another member is down. It
// runs them in a shell that continues after errors. Their first step, which checks that the group can spare this node,
// then fails. The commands must not go on to install the package, since that would restart the node.
func (n *network) wantChecksToStop(t *testing.T) {
	t.Helper()
	n.run(t, "db3", "systemctl stop raftproxy")
	poll.Until(t, "the group cannot spare db1", func() bool {
		_, err := n.machines["db1"].try("raftproxy status --spare")
		return err != nil
	})

	for _, heading := range []string{"Upgrade a group", "Downgrade"} {
		steps := stepsIn(sections(t, "upgrading.md", heading))
		script := strings.Replace(steps[stepWith(t, steps, "apt-get")].script, "--wait 10m", "--wait 1s", 1)
		said, err := n.machines["db1"].try("set +e; cd; apt-get() { echo 'apt-get has run'; }\n" + script)
		if !strings.Contains(said, "the group needs this node") || strings.Contains(said, "apt-get has run") {
			t.Errorf("%q continues after its check: %v: %s", heading, err, said)
		}
	}
	n.run(t, "db3", "systemctl start raftproxy; raftproxy status --wait 5m")
}

// TestMachinesWithoutPatroni rebuilds a machine, which must keep table-role. It then adds a machine, removes one of the
// original members, and replaces the secrets after the loss of the group directory.
func TestMachinesWithoutPatroni(t *testing.T) {
	need.Night(t, "it installs five machines")
	t.Parallel()
	n := newNetwork(t, debianWithPostgres(t))
	n.withoutPatroni = true
	install := stepsIn(sections(t, "install.md", "Install raftproxy"))
	n.follow(t, install...)
	n.follow(t, ownPostgresGuide(t)...)
	password := n.run(t, "db1", "cat group/passwords/raftproxy")
	prepare := func(name string) {
		n.boot(t, name)
		n.follow(t, only(name, slices.Concat(install, stepsIn(certificateCopy(t))))...)
		n.createRoles(t, name, password)
	}

	backup := n.backUpGroupDir(t)
	n.destroy(t, "db1")
	n.awaitLoss(t, "db1")
	prepare("db1")
	n.restoreGroupDir(t, backup, "db1")
	n.follow(t, stepsIn(sections(t, "machines.md", "Rebuild a machine"))...)

	prepare("db4")
	n.follow(t, stepsIn(sections(t, "machines.md", "Add a machine"))...)
	n.removeDB3(t, stepsIn(sections(t, "machines.md", "Remove a machine")))
	n.replaceSecrets(t, true)
	for _, name := range n.names() {
		n.run(t, name, `raftproxy status | grep 'table-role *"raftable"'; raftproxy get maintenance | grep -x on`)
	}
}

// renewalHeading is the heading in docs/tls.md above the commands of "init --renew members".
const renewalHeading = "Renew the certificates of the members or the etcd API"

// ownPostgresGuide returns the steps for existing servers, including those that turn on TLS.
func ownPostgresGuide(t *testing.T) []step {
	t.Helper()
	return stepsIn(sections(t, "install.md", "With your own PostgreSQL") + certificateCopy(t) +
		sections(t, "tls.md", "Use PostgreSQL's certificate"))
}

// certificateCopy returns the section that copies PostgreSQL's certificate for the node.
func certificateCopy(t *testing.T) string {
	t.Helper()
	return sections(t, "tls.md", "Renew a copy of PostgreSQL's certificate")
}

// renewPostgres gives each of Debian's servers a new certificate, and repeats the block that copies it.
func (n *network) renewPostgres(t *testing.T) {
	t.Helper()
	for name := range n.machines {
		n.run(t, name, "make-ssl-cert generate-default-snakeoil --force-overwrite; systemctl reload postgresql")
	}
	n.renew(t, certificateCopy(t), "", "6432 -starttls postgres")
}

// patroniGuide returns the steps from the package to the first write after the switchover.
func patroniGuide(t *testing.T) []step {
	t.Helper()
	return stepsIn(sections(t, "install.md", "Install raftproxy", "With Patroni"))
}

// TestGuideIsShort checks that the guide with Patroni has 17 commands. Each part of a chain of commands counts
// separately.
func TestGuideIsShort(t *testing.T) {
	quoted := regexp.MustCompile(`'[^']*'|"[^"]*"|\$\(<[^)]*\)`) // the last only reads a file
	separator := regexp.MustCompile("[\n;&|`]+|\\$\\(")
	var commands []string
	for _, s := range patroniGuide(t) {
		if regexp.MustCompile(`\b(openssl|editor)\b|<<`).MatchString(s.script) {
			t.Errorf("the guide needs openssl, an editor or a here-document: %s", s.script)
		}
		commands = append(commands, separator.Split(quoted.ReplaceAllString(strings.TrimSpace(s.script), "…"), -1)...)
	}
	if len(commands) != 17 {
		t.Errorf("the guide has %d commands, want 17:\n%s", len(commands), strings.Join(commands, "\n"))
	}
}

// TestPatroniGuide follows docs/install.md for Patroni. Each port and socket must be in the test's list, and neither
// the nobody user nor a client without credentials may read a secret or change anything. The production settings for
// Django and Express in docs/frameworks.md must work through each node, with the rules for writers, and a user whose
// role was revoked must lose access. Then the test renews the certificates that only this installation has, twice.
func TestPatroniGuide(t *testing.T) {
	need.CI(t)
	t.Parallel()
	n := installPatroni(t)
	if got := n.sql(t, "db1", "SHOW lc_messages"); got != "C.UTF-8" {
		t.Errorf("the cluster has the locale %s, want C.UTF-8", got)
	}
	n.checkClosed(t)
	n.follow(t, stepsIn(sections(t, "install.md", "Next steps"))...)
	n.run(t, "db1", "test -s /var/lib/postgresql/backup/base.tar.gz")
	n.useStores(t)
	n.revoke(t)
	for range 2 {
		n.renew(t, sections(t, "tls.md", renewalHeading), "etcd", "2379")
		n.renew(t, sections(t, "tls.md", "Renew a shared certificate"), "server",
			"5432 -starttls postgres", "6432 -starttls postgres")
	}
}

// revoke revokes the table role while the user has a session on a standby. That session must lose the table, and a new
// session must be refused.
func (n *network) revoke(t *testing.T) {
	t.Helper()
	const psql = `env PGPASSWORD=secret psql "host=10.0.0.2 port=6432 user=app dbname=postgres ` +
		`options='-c raftable.target=standby'" `
	const get = "SELECT raftable('maintenance')"
	n.client.run(t, `echo "`+get+` \watch 0.5" | `+psql+`>/root/session 2>&1 &`)
	awaitOutput := func(want string) {
		poll.For(t, "the session prints "+want, func() error {
			_, err := n.client.try("cat /root/session; grep '" + want + "' /root/session")
			return err
		})
	}
	awaitOutput("^ on$")

	n.run(t, "db1",
		`PGPASSWORD=$(<group/passwords/postgres) psql -h 10.0.0.1 -p 6432 -U postgres -c "REVOKE raftable FROM app"`)
	awaitOutput("permission denied")
	if out, err := n.client.try(psql + `-c "` + get + `"`); err == nil || !strings.Contains(out, "permission denied") {
		t.Errorf("a new session prints %q (%v), want a denied permission", out, err)
	}
}

// installPatroni follows the guide with Patroni on new machines.
func installPatroni(t *testing.T) *network {
	t.Helper()
	n := newNetwork(t, debianFiles(t, *guideSystem))
	n.finishGuide(t, patroniGuide(t))
	return n
}

// finishGuide follows the last steps of the guide with Patroni, and returns their output.
func (n *network) finishGuide(t *testing.T, steps []step) (said string) {
	t.Helper()
	for _, s := range steps {
		if strings.Contains(s.script, "switchover") { // the page says that "list" must be repeated
			n.waitForRoles(t, "db1", "Leader", "Sync Standby")
		}
		said += n.follow(t, s)
	}

	for _, want := range []string{"| Leader ", "Successfully switched over", "INSERT 0 1"} {
		if !strings.Contains(said, want) {
			t.Errorf("the commands do not print %q: %s", want, said)
		}
	}
	n.checkNoSecret(t, "the output of the guide", said)
	n.waitForCluster(t)
	return said
}

// sql runs a statement on the server of a machine, as a superuser.
func (n *network) sql(t *testing.T, name, statement string) string {
	t.Helper()
	return n.run(t, name, `cd /; runuser -u postgres -- psql -Atc "`+statement+`"`)
}

const patronictl = "patronictl -c /etc/patroni/config.yml "

// waitForRoles waits until the Patroni of a machine lists different running machines with the roles, and returns them.
func (n *network) waitForRoles(t *testing.T, on string, roles ...string) (names []string) {
	t.Helper()
	member := regexp.MustCompile(`(db\d)\t\S+\t([^\t]+)\t(?:running|streaming)`)
	poll.For(t, "Patroni lists "+strings.Join(roles, ", "), func() error {
		out, _ := n.machines[on].try(patronictl + "list -f tsv")
		members := member.FindAllStringSubmatch(out, -1)
		names = nil
		for _, role := range roles {
			i := slices.IndexFunc(members, func(m []string) bool {
				return m[2] == role && n.machines[m[1]] != nil && !slices.Contains(names, m[1])
			})
			if i < 0 {
				return errors.New(out)
			}
			names = append(names, members[i][1])
		}
		return nil
	})
	return names
}

// waitForCluster waits until all machines replicate. It returns the primary, the synchronous standby, and the others.
func (n *network) waitForCluster(t *testing.T) []string {
	t.Helper()
	servers := slices.DeleteFunc(n.names(), func(name string) bool { return name == n.witness })
	roles := append([]string{"Leader", "Sync Standby"}, slices.Repeat([]string{"Replica"}, len(servers)-2)...)
	names := n.waitForRoles(t, "db2", roles...)
	poll.For(t, "the standbys replicate", func() error {
		out, _ := n.machines[names[0]].try(`cd /; runuser -u postgres -- psql -Atc "SELECT application_name ` +
			`FROM pg_stat_replication WHERE state = 'streaming' AND replay_lsn IS NOT NULL"`)
		if strings.Count(out, "db") != len(names)-1 {
			return errors.New(out)
		}
		return nil
	})
	return names
}
