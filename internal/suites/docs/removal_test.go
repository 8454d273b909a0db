package docs

import (
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/poll"
)

// remove follows the steps of docs/upgrading.md that apply with and without Patroni, and checks that nothing remains.
// primaries are the machines whose servers accept writes.
func (n *network) remove(t *testing.T, primaries ...string) {
	t.Helper()
	n.follow(t, stepsIn(sections(t, "upgrading.md", "1. Stop using the table"))...)
	n.run(t, "db1", "grep maintenance raftproxy.jsonl; test -s raftproxy.backup")

	all := slices.Sorted(maps.Keys(n.machines))
	for _, s := range stepsIn(sections(t, "upgrading.md", "3. Move the clients", "5. Remove the nodes")) {
		s.machines = all
		if strings.Contains(s.script, "DROP ROLE") {
			s.machines = primaries
		}
		n.follow(t, s)
	}

	for _, name := range all {
		left := n.run(t, name, `
find /dev/shm /etc /run /usr /var/lib -ignore_readdir_race -xdev -name '*raftproxy*'
getent passwd raftproxy || :
getent group raftproxy || :
grep -slx raftproxy /proc/*/comm || :`)
		if left != "" {
			t.Errorf("%s still has:\n%s", name, left)
		}
	}
	for _, name := range primaries {
		const roles = `cd /; runuser -u postgres -- psql -Atc "SELECT rolname FROM pg_roles WHERE rolname ~ '^raft'"`
		if got := n.run(t, name, roles); got != "" {
			t.Errorf("%s still has the roles %q", name, got)
		}
	}
}

// TestRemovalWithPatroni removes raftproxy from the installation with Patroni. A client must then still find the
// primary after a switchover.
func TestRemovalWithPatroni(t *testing.T) {
	need.Night(t, "it runs three machines with Patroni and etcd for minutes")
	t.Parallel()
	n := installPatroni(t)
	n.startEtcd(t)
	n.moveStateToEtcd(t)
	n.run(t, "db1", `cat >/usr/bin/editor <<'E'
#!/bin/sh
sed -i '/^  pg_hba:/a\  - hostssl all app 10.0.0.254/32 scram-sha-256' "$1"
E
`+patronictl+"edit-config <<<y")

	n.remove(t, n.waitForCluster(t)[0])
	for name := range n.machines {
		n.run(t, name, "rm "+etcdCA+" "+etcdCert+" "+etcdKey)
	}

	if out := n.run(t, "db1", patronictl+"switchover --force"); !strings.Contains(out, "Successfully switched over") {
		t.Fatalf("the switchover prints: %s", out)
	}
	poll.For(t, "a client writes to the new primary", func() error {
		_, err := n.client.try(`PGPASSWORD=secret psql "host=10.0.0.1,10.0.0.2,10.0.0.3 port=5432 user=app ` +
			`dbname=postgres target_session_attrs=read-write connect_timeout=5" -c "INSERT INTO t VALUES (2)"`)
		return err
	})
}
