package docs

import (
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/testing/certtest"
	"github.com/raftproxy/raftproxy/internal/testing/e2e"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/pgbouncer"
	"github.com/raftproxy/raftproxy/internal/testing/poll"
)

// TestManagedServer checks that the steps of docs/managed.md work against an imitation of a provider, with and without
// its pooler. The nodes read the file that the page writes. The server and the pooler require TLS and SCRAM, as the
// page says.
func TestManagedServer(t *testing.T) {
	need.CI(t)
	t.Parallel()
	need.Program(t, "openssl")
	for name, pooled := range map[string]bool{"direct": false, "pooled": true} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newManagedSite(t, pooled)
			guide := sections(t, "managed.md", "Connect", "Servers that pause")
			said := s.run(t, guide+sections(t, "companion-sql.md", "Install"))
			if !strings.Contains(said, "\n on\n") || strings.Contains(said, "ERROR") {
				t.Errorf("want the value on and no error, but the commands print:\n%s", said)
			}

			s.runExamples(t)

			// A DO block runs in the server, so its call uses the functions of companion-sql.
			e2e.MustPsql(t, s.url(0, "verify-full"),
				"DO $$ BEGIN ASSERT raftable('maintenance', timeout_ms => 60000) = 'on'; END $$")
			if _, err := e2e.Psql(t.Context(), s.url(0, "disable"), "SELECT"); err == nil {
				t.Error("a client has logged in without TLS")
			}
			s.checkOutsider(t)
			poll.For(t, "the node can log in", func() error {
				if r := e2e.Run(t, nil, "status", "--admin", s.nodes[0].Admin); strings.Contains(r.Out, "cannot check") {
					return errors.New(r.Out)
				}
				return nil
			})
			if pooled {
				s.loseHolder(t)
			}
		})
	}
}

// managedSite is a group in front of the imitated provider. Its nodes share one directory, instead of running on three
// machines.
type managedSite struct {
	nodes    []*group.Node
	dir      string
	endpoint string
}

func newManagedSite(t *testing.T, pooled bool) *managedSite {
	var settings []string
	g := e2e.NewGroup(t, group.Options{
		Nodes: 3, OneServer: true, Postgres: pgtest.Options{Auth: "scram-sha-256"},
		// Raise set-timeout, so that a set outlasts the election that follows the restarts below. No step in
		// docs/managed.md relies on the longer timeout, and TestFirstGroup covers the default.
		Args: func(n *group.Node) []string { return append(e2e.PatientSets(n), settings...) },
	})
	s := &managedSite{nodes: g.Nodes(), dir: t.TempDir()}
	s.endpoint = imitateProvider(t, s.nodes[0].Postgres, filepath.Join(s.dir, "provider-ca.crt"), pooled)
	s.run(t, sections(t, "managed.md", "Set up the nodes"))

	settings = []string{"--config", filepath.Join(s.dir, "etc", "raftproxy.yaml"), "--upstream", s.endpoint}
	for _, n := range s.nodes {
		must(t, n.Stop())
		must(t, n.Start(t.Context()))
		must(t, n.WaitReady(t.Context()))
	}
	awaitCertificateWarning(t, s.nodes[0], true)
	return s
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// imitateProvider makes a server require TLS, writes its certificate to caFile, and returns its endpoint. The server's
// app user is not a superuser, but may use dblink. A provider lets such a user create that extension, but plain
// PostgreSQL does not, so it is created in advance.
func imitateProvider(t *testing.T, pg *pgtest.Server, caFile string, pooled bool) (endpoint string) {
	must(t, pgtest.Execute(t.Context(), pg.URL(),
		"CREATE ROLE app LOGIN CREATEROLE PASSWORD 'secret'", "CREATE DATABASE shop OWNER app"))
	must(t, pgtest.Execute(t.Context(), pg.URL()+"&dbname=shop",
		"CREATE SCHEMA raftable_companion AUTHORIZATION app", "CREATE EXTENSION dblink SCHEMA raftable_companion",
		"GRANT USAGE ON FOREIGN DATA WRAPPER dblink_fdw TO app"))

	own := certtest.Write(t, t.TempDir(), x509.Certificate{IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)}}, nil)
	must(t, os.Link(own.CertFile, caFile))
	rules := "local all all trust\nhostssl all all all scram-sha-256\n"
	must(t, os.WriteFile(filepath.Join(pg.DataDir(), "pg_hba.conf"), []byte(rules), 0o600))
	must(t, pg.UseTLS(t.Context(), own.CertFile, own.KeyFile))
	if !pooled {
		return pg.Addr()
	}

	_, port, _ := net.SplitHostPort(pg.Addr())
	return pgbouncer.New(t, pgbouncer.Options{
		Program: pgbouncer.Recent(), Upstream: pg.SocketDir() + ":" + port, OwnUsers: true,
		Settings: []string{
			"pool_mode = transaction", "auth_type = scram-sha-256", "client_tls_sslmode = require",
			"client_tls_cert_file = " + own.CertFile, "client_tls_key_file = " + own.KeyFile,
			regexp.MustCompile(`ignore_startup_parameters = \w+`).FindString(sections(t, "applications.md", "JDBC")),
		},
	})
}

// run runs the shell blocks of a text in one shell, and returns their output.
func (s *managedSite) run(t *testing.T, text string) string {
	t.Helper()
	// oneMachine defines shell functions that stand in for the commands that need real machines, such as scp and
	// systemctl. The nodes already form a group, so the stand-in for "raftproxy unpack" only extracts the password
	// and the shared settings from the bundle.
	const oneMachine = `mkdir -p certs etc; scp() { :; }; chown() { :; }; systemctl() { :; }
unpack() {
	tar -xOf group/db1.tar etc/raftproxy/raftproxy.yaml |
		sed -n '/^upstream-password:/p; /^# From settings.yaml/,$p' >etc/raftproxy.yaml
}
raftproxy() { if [ "$1" = unpack ]; then unpack; else command raftproxy "$@"; fi; }
`
	script := s.localize(strings.Join(blocksIn(text), ""))

	cmd := exec.CommandContext(t.Context(), "bash", "-e", "-o", "pipefail", "-c", oneMachine+script)
	cmd.Dir = s.dir
	cmd.Env = []string{e2e.PathVariable(), "RAFTPROXY_ADMIN=" + s.nodes[0].Admin}
	said, err := cmd.CombinedOutput()
	if err != nil {
		t.Fatalf("this script failed:\n%s\n%v: %s", script, err, said)
	}
	return string(said)
}

// localize replaces the page's paths and addresses with those of the site.
func (s *managedSite) localize(text string) string {
	_, firstPort, _ := net.SplitHostPort(s.nodes[0].Listen)
	return strings.NewReplacer(
		"/etc/raftproxy", filepath.Join(s.dir, "etc"), "db.example.com:5432", s.endpoint,
		"10.0.0.1:6432", s.nodes[0].Listen, "10.0.0.2:6432", s.nodes[1].Listen, "10.0.0.3:6432", s.nodes[2].Listen,
		"10.0.0.", "127.0.0.", "port: 6432", "port: "+firstPort,
	).Replace(text)
}

// runExamples runs the page's programs, which print the key that "Connect" has set.
func (s *managedSite) runExamples(t *testing.T) {
	const jdbc = "/usr/share/java/postgresql.jar"
	npmModules, err := filepath.Abs("../compat/testdata/node/node_modules")
	must(t, err)
	node := []string{"env", "NODE_PATH=/usr/share/nodejs:" + npmModules, "node"}

	for _, example := range []struct {
		heading, frame string
		probe, run     []string
	}{
		{"node-postgres", "%s", append(node, "-e", "require('pg')"), node},
		{"JDBC", "class Main { public static void main(String[] args) throws Exception { %s } }",
			[]string{"sh", "-c", "command -v javac && test -e " + jdbc}, []string{"java", "-cp", jdbc}},
	} {
		t.Run(example.heading, func(t *testing.T) {
			if err := exec.CommandContext(t.Context(), example.probe[0], example.probe[1:]...).Run(); err != nil {
				need.Installed(t, fmt.Errorf("%s is missing: %w", example.heading, err))
			}

			block := fence.FindStringSubmatch(sections(t, "applications.md", example.heading))
			language, code := block[2], block[3]
			file := filepath.Join(t.TempDir(), "main."+language)
			must(t, os.WriteFile(file, fmt.Appendf(nil, example.frame, s.localize(code)), 0o600))

			var stderr strings.Builder
			cmd := exec.CommandContext(t.Context(), example.run[0], append(example.run[1:], file)...)
			cmd.Dir = s.dir
			cmd.Env = []string{e2e.PathVariable()}
			cmd.Stderr = &stderr
			if out, err := cmd.Output(); err != nil || string(out) != "on\n" {
				t.Errorf("the example prints %q (%v), want \"on\": %s", out, err, &stderr)
			}
		})
	}
}

func (s *managedSite) url(node int, sslmode string) string {
	return "postgresql://app:secret@" + s.nodes[node].Listen + "/shop?channel_binding=disable&sslmode=" + sslmode +
		"&sslrootcert=" + filepath.Join(s.dir, "certs", "proxy.crt")
}

// checkOutsider checks that a user without the raftable role cannot read the table.
func (s *managedSite) checkOutsider(t *testing.T) {
	url := s.url(0, "verify-full")
	e2e.MustPsql(t, url, "REVOKE raftable FROM app")
	out, err := e2e.Psql(t.Context(), url, "SELECT raftable('maintenance')")
	if !strings.Contains(fmt.Sprint(out, err), "permission denied") {
		t.Errorf("a user without the role gets %q (%v), want a denied permission", out, err)
	}
	e2e.MustPsql(t, url, "GRANT raftable TO app")
}

// loseHolder runs the page's transaction up to its COMMIT, and suspends the node that it uses. To the pooler, that
// looks like a dead machine. Another client must then get the lock.
func (s *managedSite) loseHolder(t *testing.T) {
	_, example, _ := strings.Cut(sections(t, "pgbouncer.md", "Locks through a pooler"), "```sql")
	untilCommit, _, _ := strings.Cut(example, "COMMIT")
	e2e.ConnectTo(t, s.url(0, "verify-full")).Run(untilCommit)

	must(t, s.nodes[0].Signal(syscall.SIGSTOP))
	defer func() { must(t, s.nodes[0].Signal(syscall.SIGCONT)) }()
	e2e.MustPsql(t, s.url(1, "verify-full"), "BEGIN; SELECT raftable_lock('job', 300000); COMMIT")
}
