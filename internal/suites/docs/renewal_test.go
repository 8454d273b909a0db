package docs

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/raftproxy/raftproxy/internal/install"
	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/testing/e2e"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/poll"
)

// TestRollingRenewal checks that clients can log in during each step of "Renew a shared certificate" in docs/tls.md. It
// uses a primary and two standbys, with the certificates and the settings that "raftproxy init --patroni" writes. The
// new certificate has another CA, so that each step is needed. The third node begins with one file for its certificate
// and its CA, and splits it. The nodes get only the settings for TLS to clients and to PostgreSQL, since no other
// connection uses this certificate.
func TestRollingRenewal(t *testing.T) {
	need.CI(t)
	t.Parallel()
	r := newRenewal(t)
	r.check(t, "before the renewal", true, true, true)

	var sessions []e2e.Session
	for _, n := range r.nodes {
		sessions = append(sessions, e2e.ConnectTo(t, r.url(n, r.verified())))
	}

	unsplit := r.nodes[2]
	shell(t, unsplit.Dir(), `cp server.crt server-ca.crt
		sed -i '/^upstream-tls-ca/s/server.crt/server-ca.crt/' raftproxy.yaml`)
	must(t, unsplit.Signal(syscall.SIGHUP))

	for _, n := range r.nodes {
		shell(t, n.Dir(), "cat "+r.renewed+`/server-ca.crt >>"$(sed -n 's/^upstream-tls-ca: //p' raftproxy.yaml)"`)
	}

	// The primary is renewed last, so the nodes that are already renewed must still trust its old certificate.
	r.renew(t, r.nodes[1])
	r.check(t, "after the first standby", true, false, true)
	r.renew(t, r.nodes[2])
	r.check(t, "after both standbys", true, false, false)
	r.renew(t, r.nodes[0])
	r.check(t, "after the renewal", true, true, true)

	for _, session := range sessions {
		session.Run("SELECT 'still connected'")
	}
}

// renewal is a group whose first node runs beside the primary. Each node's directory stands for /etc/raftproxy.
type renewal struct {
	nodes   []*group.Node
	renewed string // directory with the new server.crt, server.key and server-ca.crt
	caFile  string // the clients' file, with the old and the new CA
}

func newRenewal(t *testing.T) *renewal {
	old := newInstallation(t)
	r := &renewal{renewed: newInstallation(t), caFile: filepath.Join(t.TempDir(), "root.crt")}
	shell(t, old, "cat server-ca.crt "+r.renewed+"/server-ca.crt >"+r.caFile)

	installed := false // the servers start without TLS
	r.nodes = e2e.NewGroup(t, group.Options{
		Nodes: 3, Replicas: true, Postgres: pgtest.Options{Auth: "scram-sha-256"},
		Args: func(n *group.Node) []string {
			if !installed {
				return nil
			}
			return []string{"--config", filepath.Join(n.Dir(), "raftproxy.yaml")}
		},
	}).Nodes()

	for _, n := range r.nodes {
		must(t, n.Stop())
		shell(t, n.Dir(), "cp "+old+"/server* .\n"+
			"grep -E '^(client|upstream)-tls' "+old+"/raftproxy.yaml | sed 's|/etc/raftproxy|"+n.Dir()+"|' >raftproxy.yaml")
		must(t, n.Postgres.UseTLS(t.Context(), old+"/server.crt", old+"/server.key"))
	}
	shell(t, r.nodes[2].Dir(),
		"cat server-ca.crt >>server.crt; rm server-ca.crt; sed -i s/server-ca.crt/server.crt/ raftproxy.yaml")

	installed = true
	for _, n := range r.nodes {
		must(t, n.Start(t.Context()))
	}
	for _, n := range r.nodes {
		must(t, n.WaitReady(t.Context()))
	}
	return r
}

// newInstallation runs init for a new group, and returns a directory with the files of a machine's /etc/raftproxy.
func newInstallation(t *testing.T) string {
	t.Helper()
	groupDir := filepath.Join(t.TempDir(), "group")
	result, err := install.Init(install.Request{
		Dir: groupDir, Patroni: true, Machines: []string{"db1=10.0.0.1", "db2=10.0.0.2", "db3=10.0.0.3"},
		ServerNames: []string{"127.0.0.1"}, // where the nodes and servers of the test listen
	})
	must(t, err)
	bundle, err := install.ReadBundle(install.BundlePath(groupDir, result.Machines[0]))
	must(t, err)

	dir := t.TempDir()
	for path, content := range bundle.Files {
		if name, ok := strings.CutPrefix(path, "etc/raftproxy/"); ok {
			must(t, os.WriteFile(filepath.Join(dir, name), content, 0o600))
		}
	}
	return dir
}

// shell runs a script in a directory. It must succeed.
func shell(t *testing.T, dir, script string) {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), "bash", "-ec", script)
	cmd.Dir = dir
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("this script failed:\n%s\n%v: %s", script, err, out)
	}
}

// url returns the URL of a node with other TLS options.
func (*renewal) url(n *group.Node, options string) string {
	return strings.Replace(n.URL(), "sslmode=disable", options, 1)
}

// verified returns the connection options of a client that keeps working during the renewal: it verifies the
// certificate against both the old and the new CA, and does not use channel binding.
func (r *renewal) verified() string {
	return "sslmode=verify-full&channel_binding=disable&sslrootcert=" + r.caFile
}

// renew replaces the files of a node and its server, and waits until the node presents the new certificate.
func (r *renewal) renew(t *testing.T, n *group.Node) {
	t.Helper()
	shell(t, r.renewed, "cp server.* "+n.Dir()+"; cp server.* "+n.Postgres.DataDir())
	must(t, pgtest.Execute(t.Context(), n.Postgres.URL(), "SELECT pg_reload_conf()"))

	onlyRenewed := "sslmode=verify-full&channel_binding=disable&sslrootcert=" + r.renewed + "/server-ca.crt"
	poll.For(t, fmt.Sprintf("node %d accepts a login with its new certificate", n.ID), func() error {
		_, err := e2e.Psql(t.Context(), r.url(n, onlyRenewed), "SELECT 1")
		return err
	})
}

// check logs in through each node with libpq and pgx, and runs check-config. same[i] says whether node i has the same
// certificate as the primary. Only then may a login with channel binding succeed.
func (r *renewal) check(t *testing.T, step string, same ...bool) {
	t.Helper()
	for i, n := range r.nodes {
		// PostgreSQL reloads its certificate in the background.
		poll.For(t, fmt.Sprintf("%s, channel binding through node %d", step, n.ID), func() error {
			return wantLogin(t, r.url(n, "sslmode=prefer"), same[i])
		})
		err := errors.Join(
			wantLogin(t, r.url(n, r.verified()), true),
			wantLogin(t, r.url(n, "sslmode=prefer&channel_binding=disable"), true),
			wantLogin(t, r.url(n, "sslmode=disable"), false))
		if err != nil {
			t.Errorf("%s, node %d: %v", step, n.ID, err)
		}

		// check-config compares the node's certificate with those of all servers.
		awaitCertificateWarning(t, n, slices.Contains(same, false))
	}
}

// wantLogin returns an error unless libpq and pgx both have the expected result, which is a successful or a refused
// login.
func wantLogin(t *testing.T, url string, works bool) error {
	_, libpqErr := e2e.Psql(t.Context(), url, "SELECT 1")
	_, pgxErr := e2e.ServerPort(t.Context(), url)
	if (libpqErr == nil) != works || (pgxErr == nil) != works {
		return fmt.Errorf("%s: want a login: %v, but libpq returns %v, and pgx %v", url, works, libpqErr, pgxErr)
	}
	return nil
}

// awaitCertificateWarning repeats check-config until it succeeds and, if want is true, warns that a server's
// certificate differs from the node's. If want is false, that warning must be absent. It retries because a busy server
// may respond too late for check-config.
func awaitCertificateWarning(t *testing.T, n *group.Node, want bool) {
	t.Helper()
	poll.For(t, fmt.Sprintf("check-config of node %d warns that the certificates differ: %v", n.ID, want), func() error {
		result := e2e.Run(t, n.Env(), append([]string{"check-config"}, n.Args()[1:]...)...)
		if result.Code != 0 || strings.Contains(result.ErrOut, "differs from raftproxy's") != want {
			return fmt.Errorf("%+v", result)
		}
		return nil
	})
}
