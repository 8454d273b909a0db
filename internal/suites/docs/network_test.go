package docs

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/raftproxy/raftproxy/internal/sandbox/admit"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/poll"
)

// network is a set of machines with systemd, on which the manual's commands run as they are written. Only scp is a
// stand-in.
type network struct {
	files          string             // the root file system of which each machine is a copy
	homes          string             // the directory with each machine's /root, under the name of the machine
	client         *debian            // a machine without credentials, which is also the router between the subnets
	machines       map[string]*debian // the running machines
	addresses      map[string]string  // the addresses of all machines, including stopped machines
	withoutPatroni bool               // follow omits the commands for Patroni, as docs/machines.md says
	witness        string             // the machine without PostgreSQL and Patroni, or ""
	pooled         bool               // PgBouncer runs in front of each node
	tablespace     string             // the directory of a tablespace on each server, or ""
}

// newNetwork starts the client, and db1 to db3.
func newNetwork(t *testing.T, files string) *network {
	t.Helper()
	admit.Test(t, admit.Machine)
	need.Program(t, "ip")
	n := &network{
		files: files, homes: filepath.Join(t.TempDir(), "homes"), machines: map[string]*debian{},
		addresses: map[string]string{"db1": "10.0.0.1", "db2": "10.0.0.2", "db3": "10.0.0.3", "db4": "10.0.1.4"},
	}
	n.client = bootDebian(t, files)
	n.client.configure(t, `
echo 1 >/proc/sys/net/ipv4/ip_forward
for subnet in 0 1; do
	ip link add net$subnet address 02:00:00:00:0$subnet:fe type bridge
	ip address add 10.0.$subnet.254/24 dev net$subnet
	ip link set net$subnet up
done`)
	n.client.run(t, "[ ! -d /srv/packages ] || { apt-get update && apt-get install -y curl; }")

	for _, name := range []string{"db1", "db2", "db3"} {
		n.boot(t, name)
	}
	return n
}

// configure runs a script on the host, but in the container's network namespace. So the script can use programs that
// the container lacks.
func (d *debian) configure(t *testing.T, script string) string {
	t.Helper()
	out, err := exec.CommandContext(t.Context(), "nsenter", "--target", d.pid, "--net", "sh", "-ec", script).
		CombinedOutput()
	if err != nil {
		t.Fatalf("this script failed:\n%s\n%v: %s", script, err, out)
	}
	return string(out)
}

// boot starts a new machine that has only the directory bin with the packages.
func (n *network) boot(t *testing.T, name string) {
	t.Helper()
	bin, err := packages()
	if err != nil {
		t.Fatal(err)
	}
	if err := os.MkdirAll(n.home(name), 0o700); err != nil {
		t.Fatal(err)
	}
	d := bootDebian(t, n.files, "--bind="+n.homes+":/mnt", "--bind="+n.home(name)+":/root", "--bind-ro="+bin+":/root/bin")
	n.machines[name] = d
	// Kill the machine, since an orderly shutdown of the last machines would wait for the others.
	t.Cleanup(func() {
		if n.machines[name] == d {
			_ = exec.Command("kill", "-9", d.pid).Run()
		}
	})
	d.run(t, "hostname "+name+`
echo '#!/bin/sh
exec cp "$1" "/mnt/${2%:}/"' >/usr/bin/scp
chmod 755 /usr/bin/scp
[ ! -d /srv/packages ] || apt-get update # the repository that internal/tools/debian.sh has created`)

	n.connect(t, name)
}

// move gives a running machine another address.
func (n *network) move(t *testing.T, name, address string) {
	t.Helper()
	n.client.configure(t, "ip link delete to"+n.machines[name].pid)
	n.addresses[name] = address
	n.connect(t, name)
}

// connect connects a machine to the subnet of its address.
func (n *network) connect(t *testing.T, name string) {
	t.Helper()
	d := n.machines[name]
	// A rebuilt machine keeps its MAC address, so that the other machines' ARP caches stay valid.
	ip := strings.Split(n.addresses[name], ".")
	n.client.configure(t, fmt.Sprintf(`
ip link add to%[1]s type veth peer name net0 address 02:00:00:00:0%[2]s:0%[3]s netns %[1]s
ip link set to%[1]s master net%[2]s up`, d.pid, ip[2], ip[3]))
	d.configure(t, fmt.Sprintf("ip address add %s/24 dev net0; ip link set net0 up; ip route add default via 10.0.%s.254",
		n.addresses[name], ip[2]))
}

// home returns the directory that is /root on a machine.
func (n *network) home(name string) string { return filepath.Join(n.homes, name) }

// backUpGroupDir copies the directory named "group" from db1 to a place outside the machines, and returns that place.
func (n *network) backUpGroupDir(t *testing.T) string {
	t.Helper()
	backup := t.TempDir()
	n.client.configure(t, "cp -a "+n.home("db1")+"/group "+backup)
	return backup
}

func (n *network) restoreGroupDir(t *testing.T, backup, name string) {
	t.Helper()
	n.client.configure(t, "cp -a "+backup+"/group "+n.home(name))
}

// destroy ends a machine without warning, and deletes all its files.
func (n *network) destroy(t *testing.T, name string) {
	t.Helper()
	pid := n.machines[name].pid
	delete(n.machines, name)
	n.client.configure(t, "ip link delete to"+pid+"; kill -9 "+pid)
	poll.Until(t, "the machine has ended", func() bool {
		_, err := os.Stat("/proc/" + pid)
		return err != nil
	})
	if err := os.RemoveAll(n.home(name)); err != nil {
		t.Fatal(err)
	}
}

// run runs a script in a machine's /root. The variable n has the machine's number.
func (n *network) run(t *testing.T, name, script string) string {
	t.Helper()
	return n.machines[name].run(t, "cd; export DEBIAN_FRONTEND=noninteractive; n="+name[2:]+"\n"+script)
}

// step is a script of the manual, with the machines that the comment before it names.
type step struct {
	machines []string
	script   string
}

// stepsIn returns the steps in a part of a page.
func stepsIn(text string) (steps []step) {
	for _, block := range blocksIn(text) {
		for _, part := range strings.Split(block, "# on ")[1:] {
			where, script, _ := strings.Cut(part, "\n")
			steps = append(steps, step{regexp.MustCompile(`db\d`).FindAllString(where, -1), script})
		}
	}
	return steps
}

// stepWith returns the index of the first step that contains a text.
func stepWith(t *testing.T, steps []step, text string) int {
	t.Helper()
	i := slices.IndexFunc(steps, func(s step) bool { return strings.Contains(s.script, text) })
	if i < 0 {
		t.Fatalf("no step contains %q: %v", text, steps)
	}
	return i
}

// forPatroni matches the parts of a script that the manual says to omit without Patroni.
var forPatroni = regexp.MustCompile(
	`(?m)(^| &&\n) *(patronictl .*|until curl .*|systemctl \w+( --now)? patroni)$| patroni\b`)

// forServers matches the additional lines that the manual says to omit on a witness.
var forServers = regexp.MustCompile(`(?m)^.*(postgresql|new-passwords.sql).*$`)

// follow runs steps, and returns their output.
func (n *network) follow(t *testing.T, steps ...step) (said string) {
	t.Helper()
	for _, s := range steps {
		t.Logf("on %v: %s", s.machines, strings.TrimSpace(s.script))
		for _, name := range s.machines {
			script := s.script
			if name == n.witness {
				script = forServers.ReplaceAllString(script, "")
			}
			if name == n.witness || n.withoutPatroni {
				script = forPatroni.ReplaceAllString(script, "")
			}
			said += n.run(t, name, script) + "\n"
		}
	}
	return said
}

// only returns the same steps, changed to run on one given machine.
func only(name string, steps []step) (others []step) {
	for _, s := range steps {
		others = append(others, step{[]string{name}, s.script})
	}
	return others
}

// renew follows a section that renews one kind of certificate. Each machine must then present a new certificate on the
// ports, which are given as arguments of "openssl s_client".
func (n *network) renew(t *testing.T, section, kind string, ports ...string) (said string) {
	t.Helper()
	presented := func(name, port string) string {
		return n.run(t, name, "openssl s_client -connect "+n.addresses[name]+":"+port+
			" </dev/null 2>/dev/null | openssl x509 -noout -serial")
	}
	before := map[[2]string]string{}
	for name := range n.machines {
		for _, port := range ports {
			before[[2]string{name, port}] = presented(name, port)
		}
	}

	said = n.follow(t, stepsIn(strings.Replace(section, "init --renew members", "init --renew "+kind, 1))...)
	for at, old := range before {
		poll.Until(t, fmt.Sprint(at, " has a new certificate"), func() bool { return presented(at[0], at[1]) != old })
	}
	return said
}
