package docs

import (
	"errors"
	"fmt"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/testing/e2e"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/poll"
)

// TestRollingRenewal follows "Renew a shared certificate" in docs/security.md, on a primary and two standbys with the
// certificate and the settings of "With Patroni" in docs/install.md. The third node begins with one file for its
// certificate and its authority, and splits it.
//
// Patroni is left out, and with it patroni-api and etcd-…. These connections do not use the renewed certificate.
func TestRollingRenewal(t *testing.T) {
	need.CI(t)
	t.Parallel()
	need.Program(t, "openssl")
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
		shell(t, n.Dir(), "cat "+r.renewed+`/server.crt >>"$(sed -n 's/^upstream-tls-ca: //p' raftproxy.yaml)"`)
	}

	// The primary is last, so the renewed nodes must still trust its old certificate.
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
	nodes       []*group.Node
	renewed     string // directory with the new server.crt and server.key
	authorities string // the clients' file, with the old and the new certificate
}

func newRenewal(t *testing.T) *renewal {
	installation := sections(t, "install.md", "With Patroni")
	old := newServerCertificate(t, installation)
	r := &renewal{renewed: newServerCertificate(t, installation), authorities: filepath.Join(t.TempDir(), "root.crt")}
	shell(t, old, "cat server.crt "+r.renewed+"/server.crt >"+r.authorities)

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

	// The group's flags override the addresses and the password in the page's settings.
	writeSettings, _, _ := strings.Cut(blocksIn(installation)[1], "\nchown ")
	writeSettings = regexp.MustCompile(`(?m)^(patroni|etcd)-.*\n`).ReplaceAllString(writeSettings, "")
	for _, n := range r.nodes {
		must(t, n.Stop())
		shell(t, n.Dir(), "cp "+old+"/server.* .\n"+strings.ReplaceAll(writeSettings, "/etc/raftproxy", n.Dir()))
		must(t, n.Postgres.UseTLS(t.Context(), old+"/server.crt", old+"/server.key"))
	}
	shell(t, r.nodes[2].Dir(), "rm -f server-ca.crt; sed -i s/server-ca.crt/server.crt/ raftproxy.yaml")

	installed = true
	for _, n := range r.nodes {
		must(t, n.Start(t.Context()))
	}
	for _, n := range r.nodes {
		must(t, n.WaitReady(t.Context()))
	}
	return r
}

// newServerCertificate runs the installation's openssl command, and returns the directory of server.crt and server.key.
func newServerCertificate(t *testing.T, installation string) string {
	t.Helper()
	command := regexp.MustCompile(`openssl req .*`).FindString(installation)
	dir := t.TempDir()
	shell(t, dir, "mkdir certs; name=server\n"+strings.ReplaceAll(command, "IP:10.0.0.", "IP:127.0.0."))
	return filepath.Join(dir, "certs")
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

// verified returns the options of a client that is prepared for the renewal.
func (r *renewal) verified() string {
	return "sslmode=verify-full&channel_binding=disable&sslrootcert=" + r.authorities
}

// renew replaces the files of a node and its server, and waits until the node presents the new certificate.
func (r *renewal) renew(t *testing.T, n *group.Node) {
	t.Helper()
	shell(t, r.renewed, "cp server.* "+n.Dir()+"; cp server.* "+n.Postgres.DataDir())
	must(t, pgtest.Execute(t.Context(), n.Postgres.URL(), "SELECT pg_reload_conf()"))

	onlyRenewed := "sslmode=verify-full&channel_binding=disable&sslrootcert=" + r.renewed + "/server.crt"
	poll.For(t, fmt.Sprintf("node %d accepts a login with its new certificate", n.ID), func() error {
		_, err := e2e.Psql(t.Context(), r.url(n, onlyRenewed), "SELECT 1")
		return err
	})
}

// check logs in with libpq and pgx, and runs check-config. same says for each node whether it has the primary's
// certificate: only then can clients use channel binding.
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

// wantLogin returns an error unless libpq and pgx both log in, or both fail to.
func wantLogin(t *testing.T, url string, works bool) error {
	_, libpqErr := e2e.Psql(t.Context(), url, "SELECT 1")
	_, pgxErr := e2e.ServerPort(t.Context(), url)
	if (libpqErr == nil) != works || (pgxErr == nil) != works {
		return fmt.Errorf("%s: want a login: %v, but libpq returns %v, and pgx %v", url, works, libpqErr, pgxErr)
	}
	return nil
}

// awaitCertificateWarning waits until check-config succeeds, with or without the warning that the certificates differ.
// A busy server may respond too late.
func awaitCertificateWarning(t *testing.T, n *group.Node, want bool) {
	t.Helper()
	poll.For(t, fmt.Sprintf("check-config of node %d warns that the certificates differ: %v", n.ID, want), func() error {
		result := e2e.Run(t, nil, append([]string{"check-config"}, n.Args()[1:]...)...)
		if result.Code != 0 || strings.Contains(result.ErrOut, "differs from raftproxy's") != want {
			return fmt.Errorf("%+v", result)
		}
		return nil
	})
}
