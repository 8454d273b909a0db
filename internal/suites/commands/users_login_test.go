package commands

import (
	"crypto/x509"
	"crypto/x509/pkix"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/testing/certtest"
	"github.com/raftproxy/raftproxy/internal/testing/e2e"
	"github.com/raftproxy/raftproxy/internal/testing/need"
)

// TestLoginWithoutPassword checks which Unix users may log in through a node without a password. If PostgreSQL may have
// admitted the node because of its Unix user or its certificate, only root and the node's user may.
func TestLoginWithoutPassword(t *testing.T) {
	t.Parallel()
	if os.Getuid() != 0 {
		t.Skip("only root can run programs as other users")
	}
	program := e2e.Program()
	setpriv := need.Program(t, "setpriv")

	// The nodes run as the server's Unix user. The server trusts its own certificate as a client certificate.
	pg := pgtest.New(t, pgtest.Options{Config: []string{"ssl_ca_file = 'server.crt'"}})
	e2e.MustPsql(t, pg.URL(), "CREATE ROLE app LOGIN PASSWORD 'secret'")
	home := filepath.Dir(pg.Socket())
	info, err := os.Stat(home)
	if err != nil {
		t.Fatal(err)
	}
	owner := int(info.Sys().(*syscall.Stat_t).Uid)
	cert := certtest.Write(t, home, x509.Certificate{Subject: pkix.Name{CommonName: "postgres"}}, nil)
	const rules = `local all app scram-sha-256
host all app all scram-sha-256
local all all peer
hostssl all all all cert
host all all all trust
`
	if err := errors.Join(os.Chown(cert.CertFile, owner, owner), os.Chown(cert.KeyFile, owner, owner),
		os.WriteFile(filepath.Join(pg.DataDir(), "pg_hba.conf"), []byte(rules), 0o600),
		pg.UseTLS(t.Context(), cert.CertFile, cert.KeyFile)); err != nil {
		t.Fatal(err)
	}

	for i, c := range []struct {
		name         string
		settings     []string
		admitsOthers bool
	}{
		{"peer", []string{"--upstream=" + pg.Socket()}, false},
		{"peer, trust allowed", []string{"--upstream=" + pg.Socket(), "--allow-trust-from-network"}, true},
		{"cert", []string{
			"--upstream=" + pg.Addr(), "--upstream-tls=require",
			"--upstream-tls-cert=" + cert.CertFile, "--upstream-tls-key=" + cert.KeyFile,
			"--client-tls=allow", "--client-tls-cert=" + cert.CertFile, "--client-tls-key=" + cert.KeyFile,
		}, false},
		{"trust", []string{"--upstream=" + pg.Addr()}, true},
	} {
		t.Run(c.name, func(t *testing.T) {
			address := pgtest.FreeAddress(t)
			host, port, _ := strings.Cut(address, ":")
			files := fmt.Sprint(home, "/node", i)
			background(t, setpriv, slices.Concat(asUser(owner, program), []string{
				"serve", "--node-id=1", "--peers=1=" + pgtest.FreeAddress(t), "--data-dir=" + files,
				"--shm-path=" + files + ".table", "--admin=" + files + ".admin",
				"--listen=" + address, "--listen=" + home + "/.s.PGSQL." + port,
			}, c.settings)...)
			e2e.Run(t, []string{"RAFTPROXY_ADMIN=" + files + ".admin"}, awaitNode...).Check(t, 0, "ready\n", "")

			for _, host := range []string{host, home} {
				server := "dbname=postgres host=" + host + " port=" + port
				wantLogin(t, 0, server+" user=postgres", "admitted")
				wantLogin(t, owner, server+" user=postgres", "admitted")
				wantLogin(t, otherUser, server+" user=app password=secret", "admitted")
				want := "without a password, which raftproxy does not allow for other Unix users"
				if c.admitsOthers {
					want = "admitted"
				}
				wantLogin(t, otherUser, server+" user=postgres", want)

				// PostgreSQL must get the settings of admitted clients, and never those of a refused client.
				const loads = " options=--session_preload_libraries=missing_"
				wantLogin(t, owner, server+" user=postgres"+loads+"own", "missing_own")
				wantLogin(t, otherUser, server+" user=app password=secret"+loads+"app", "permission denied to set")
				if !c.admitsOthers {
					wantLogin(t, otherUser, server+" user=postgres"+loads+"refused", want)
				}
			}
		})
	}
	if log, err := os.ReadFile(pg.LogFile()); err != nil || strings.Contains(string(log), "missing_refused") {
		t.Errorf("PostgreSQL has tried to load the library of a refused client (%v):\n%s", err, log)
	}
}

// wantLogin runs psql as a Unix user, and checks its output, which is "admitted" after a successful login.
func wantLogin(t *testing.T, uid int, conninfo, want string) {
	t.Helper()
	psql, err := pgtest.Psql(t.Context(), conninfo, "-c", "SELECT 'admitted'")
	if err != nil {
		t.Fatal(err)
	}
	psql.Dir = "/"
	psql.Env = append(psql.Environ(), "HOME=/nonexistent")
	psql.SysProcAttr = &syscall.SysProcAttr{Credential: &syscall.Credential{Uid: uint32(uid), Gid: uint32(uid)}}
	out, err := psql.CombinedOutput()
	if (err == nil) != (want == "admitted") || !strings.Contains(string(out), want) {
		t.Errorf("Unix user %d with %q: got %q (%v), want %q", uid, conninfo, out, err, want)
	}
}
