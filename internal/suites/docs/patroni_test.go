package docs

import (
	"errors"
	"regexp"
	"strings"
	"testing"

	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/poll"
)

// TestPatroniMachines runs the commands in docs/install.md for Patroni, as they are written, on three machines. It
// then moves the state of Patroni to etcd and back, while a client writes. Only the old etcd has settings that the
// manual lacks. It uses port 2389 and raftproxy 2379, the reverse of docs/patroni.md, because raftproxy is there first.
func TestPatroniMachines(t *testing.T) {
	need.Night(t, "it runs three machines with Patroni and etcd for minutes")
	t.Parallel()
	need.Installed(t, pgtest.HasPatroni())
	all := newMachines(t, 3)
	copyPackages(t, all)
	defer func() {
		if t.Failed() {
			t.Log(all[0].run(t, "tail -n 30 /var/log/raftproxy.log /var/log/patroni.log || true"))
		}
	}()

	for _, m := range all {
		m.run(t, `
pg_dropcluster --stop "$(ls /usr/lib/postgresql | sort -n | tail -n 1)" raftproxy
echo 'APT::Get::Upgrade "false";' >/etc/apt/apt.conf.d/99offline`) // these machines cannot reach Debian's servers
	}

	tutorial := sections(t, "install.md", "Install raftproxy", "With Patroni") +
		sections(t, "patroni.md", "Rebuild a machine")
	said := ""
	for _, block := range blocksIn(tutorial) {
		rebuilds := strings.Contains(block, "members replace")
		if rebuilds || strings.Contains(block, "switchover") { // only a synchronous standby can become the primary
			poll.For(t, "the standbys replicate", func() error {
				out := all[0].run(t, `PGPASSWORD=password-2 psql -h 10.0.0.1 -p 6432 -U postgres -Atc "SELECT count(*), `+
					`'standbys' FROM pg_stat_replication WHERE state = 'streaming' AND replay_lsn IS NOT NULL"`)
				out += all[0].run(t, "patronictl -c /etc/patroni/config.yml list")
				if !strings.Contains(out, "2|standbys") || !strings.Contains(out, "Sync Standby") {
					return errors.New(out)
				}
				return nil
			})
		}
		if rebuilds {
			all[2].run(t,
				"systemctl stop patroni; systemctl stop raftproxy; rm -r /var/lib/raftproxy/* /var/lib/postgresql/patroni")
		}
		runBlock(t, all, block, func(_, _, out string) { said += out })
	}

	for _, want := range []string{"| Leader ", " primary ", "Successfully switched over", "INSERT 0 1"} {
		if !strings.Contains(said, want) {
			t.Errorf("the commands do not print %q: %s", want, said)
		}
	}

	strayPromotion(t, all)

	// Move the state to etcd and back, while a client writes.
	need.Program(t, "etcd")
	for _, m := range all {
		//nolint:lll // raw string
		m.run(t, `
u=http://10.0.0.$n
etcd --name db$n --data-dir /var/lib/etcd-db$n --listen-peer-urls $u:2380 --initial-advertise-peer-urls $u:2380 --listen-client-urls $u:2389 --advertise-client-urls $u:2389 \
	--initial-cluster db1=http://10.0.0.1:2380,db2=http://10.0.0.2:2380,db3=http://10.0.0.3:2380 >/var/log/etcd.log 2>&1 &`)
	}

	//nolint:lll // raw string
	all[2].run(t, `
export PGPASSWORD=secret
PATH=/usr/lib/postgresql/$(ls /usr/lib/postgresql | sort -n | tail -n 1)/bin:$PATH # the other psql is a slow Perl script
while [ ! -e /tmp/enough ]; do psql -h 10.0.0.3 -p 6432 -U app postgres -c 'INSERT INTO t VALUES (3)' || echo failed; sleep 0.05; done >/var/log/writes 2>&1 &`)

	migration := sections(t, "patroni.md", "Replace etcd")
	const cert, key = "/etc/patroni/etcd.crt", "/etc/patroni/etcd.key"
	for _, to := range []struct{ section, old string }{
		{"etcd3: {hosts: [10.0.0.1:2389, 10.0.0.2:2389, 10.0.0.3:2389]}",
			"https://10.0.0.1:2379 --cacert " + cert + " --cert " + cert + " --key " + key},
		{"etcd3: {hosts: [10.0.0.1:2379, 10.0.0.2:2379, 10.0.0.3:2379], protocol: https, cacert: " + cert + ", cert: " +
			cert + ", key: " + key + "}", "10.0.0.1:2389"},
	} {
		for _, m := range all { // with a text editor that replaces the section
			m.run(t, `
cat >/usr/local/bin/editor <<'E'
sed -i '/^etcd3/,/^[a-z]/{/^etcd3/d;/^ /d}' "$1"
echo '`+to.section+`' >>"$1"
E
chmod 755 /usr/local/bin/editor`)
		}

		steps := strings.NewReplacer("--endpoints 10.0.0.1:2379", "--endpoints "+to.old,
			"# on db2, db1, db3", "# on "+restartOrder(t, all)).Replace(migration)
		for _, block := range blocksIn(steps) {
			poll.For(t, block, func() error { // the page says that "list" must be repeated
				out := ""
				runBlock(t, all, block, func(_, _, said string) { out += said })
				complete := strings.Contains(out, "Maintenance mode: on") && strings.Count(out, "| db") == len(all)
				if strings.HasSuffix(strings.TrimSpace(block), " list") && !strings.Contains(block, "pause") && !complete {
					return errors.New(out)
				}
				return nil
			})
		}
	}

	out := all[2].run(t, "touch /tmp/enough; cat /var/log/writes")
	if strings.Contains(out, "failed") || !strings.Contains(out, "INSERT 0 1") {
		t.Errorf("a client could not write: %s", out)
	}
}

// restartOrder returns the names of the synchronous standby, the primary and the other standby.
func restartOrder(t *testing.T, all []*machine) (names string) {
	t.Helper()
	poll.For(t, "each server has its role", func() error {
		out := all[0].run(t, "patronictl -c /etc/patroni/config.yml list -f tsv")
		names = ""
		for _, role := range []string{"Sync Standby", "Leader", "Replica"} {
			found := regexp.MustCompile(`(db\d)\t\S+\t` + role).FindStringSubmatch(out)
			if found == nil {
				return errors.New(out)
			}
			names += found[1] + " "
		}
		return nil
	})
	return names
}

// strayPromotion promotes the asynchronous standby behind Patroni's back. Clients must stay on Patroni's leader until
// the server is a standby again.
func strayPromotion(t *testing.T, all []*machine) {
	t.Helper()
	sql := func(host, port, query string) string {
		return strings.TrimSpace(all[0].run(t, "PGPASSWORD=password-2 psql -h "+host+" -p "+
			port+` -U postgres -Atc "`+query+`"`))
	}

	const where = "SELECT host(inet_server_addr())"
	const async = "SELECT host(client_addr) FROM pg_stat_replication " +
		"WHERE state = 'streaming' AND sync_state = 'async' AND application_name LIKE 'db_'"
	var stray string
	poll.For(t, "there is one asynchronous standby", func() error {
		stray = sql("10.0.0.1", "6432", async)
		if len(strings.Fields(stray)) != 1 {
			return errors.New(stray)
		}
		return nil
	})

	leader := sql("10.0.0.1", "6432", where)
	sql(stray, "5432", "SELECT pg_promote(false)")
	promoted := false
	poll.For(t, "Patroni undoes the promotion", func() error {
		if got := sql(stray, "6432", where); got != leader {
			t.Fatalf("clients are connected to %s instead of %s", got, leader)
		}
		promoted = promoted || sql(leader, "5432", async) == ""
		if out := all[0].run(t, "raftproxy primary"); !promoted || strings.Count(out, " standby ") != 2 {
			return errors.New(out)
		}
		return nil
	})
}
