package proxy

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/binary"
	"errors"
	"io"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgproto3"

	"github.com/raftproxy/raftproxy/internal/postgres/pgwire"
	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/sqlstate"
	"github.com/raftproxy/raftproxy/internal/testing/wiretest"
	"github.com/raftproxy/raftproxy/proxy/internal/startup"
)

// The TLS modes that server_access.go does not name.
const (
	ClientTLSOff       = startup.ClientTLSOff
	ClientTLSAllow     = startup.ClientTLSAllow
	ClientTLSRequire   = startup.ClientTLSRequire
	UpstreamTLSDisable = startup.UpstreamTLSDisable
	UpstreamTLSPrefer  = startup.UpstreamTLSPrefer
)

// seesTLS is a query that reports whether the connection between the proxy and PostgreSQL is encrypted.
const seesTLS = "SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()"

// TestChannelBinding checks that psql and pgx can log in exactly as the table on channel binding in docs/security.md
// says.
func TestChannelBinding(t *testing.T) {
	t.Parallel()
	ca := newCA(t)
	shared, other := ca.issue("postgres", "127.0.0.1"), ca.issue("raftproxy", "127.0.0.1")
	pg := newTLSPostgres(t, shared, pgtest.Options{Auth: "scram-sha-256"})
	const (
		noTLS    = "channel binding required, but SSL not in use"
		noPlus   = "channel binding is required, but server did not offer"
		remedies = "client-tls-cert"
	)

	for _, up := range []struct {
		name, upstream string
		tls            UpstreamTLS
		cert           pair
		sees           string // "t" if the proxy must use TLS to PostgreSQL, and otherwise "f"
		prefer, strict string // the error for a TLS client with this channel_binding mode; "" for success
	}{
		{"plain", pg.Addr(), UpstreamTLS{}, other, "f", "", noPlus},
		{"unix socket", pg.Socket(), UpstreamTLS{Mode: UpstreamTLSRequire}, other, "f", "", noPlus},
		{"TLS with the same certificate", pg.Addr(), UpstreamTLS{Mode: UpstreamTLSRequire}, shared, "t", "", ""},
		{"TLS with another certificate", pg.Addr(), UpstreamTLS{Mode: UpstreamTLSRequire}, other, "t", remedies, remedies},
	} {
		_, addr := secureProxy(t, up.upstream, Access{ClientTLS: up.cert.clientTLS(ClientTLSAllow), UpstreamTLS: up.tls})
		for _, c := range []struct{ sslmode, binding, want string }{
			{"disable", "disable", ""},
			{"disable", "prefer", ""},
			{"disable", "require", noTLS},
			{"require", "disable", ""},
			{"require", "prefer", up.prefer},
			{"require", "require", up.strict},
		} {
			t.Run(up.name+"/"+c.sslmode+"/"+c.binding, func(t *testing.T) {
				out := runPsql(t, conninfo(addr, pg.Password(), "sslmode="+c.sslmode, "channel_binding="+c.binding), seesTLS)
				if (c.want == "" && out != up.sees) || !strings.Contains(out, c.want) {
					t.Errorf("psql prints %q, want %q", out, c.want+up.sees)
				}

				err := tryPgx(t, conninfo(addr, pg.Password(), "sslmode="+c.sslmode, "channel_binding="+c.binding))
				var pgErr *pgconn.PgError
				namesRemedies := errors.As(err, &pgErr) && strings.Contains(pgErr.Hint, remedies)
				if (err == nil) != (c.want == "") || (c.want == remedies && !namesRemedies) {
					t.Errorf("pgx returns %v, want %q", err, c.want)
				}
			})
		}
	}
}

// TestBindingFlagWithoutTLS checks SCRAM logins of clients without TLS. With libpq's channel binding flag "n", the
// login continues. With Npgsql's flag "y", the proxy refuses it and names the fix if the connection to PostgreSQL uses
// TLS.
func TestBindingFlagWithoutTLS(t *testing.T) {
	t.Parallel()
	pg := newTLSPostgres(t, newCA(t).issue("postgres", "127.0.0.1"), pgtest.Options{Auth: "scram-sha-256"})
	const continues, remedy = ",s=", "set client-tls on the node" // ",s=" is the salt in SCRAM's server-first message

	for _, c := range []struct {
		upstream   UpstreamTLS
		flag, want string
	}{
		{UpstreamTLS{}, "n", continues},
		{UpstreamTLS{}, "y", continues},
		{UpstreamTLS{Mode: UpstreamTLSRequire}, "n", continues},
		{UpstreamTLS{Mode: UpstreamTLSRequire}, "y", remedy},
	} {
		_, addr := secureProxy(t, pg.Addr(), Access{UpstreamTLS: c.upstream})
		conn, err := net.Dial("tcp", addr)
		if err != nil {
			t.Fatal(err)
		}
		_ = conn.SetDeadline(time.Now().Add(time.Minute))

		client := pgproto3.NewFrontend(conn, conn)
		var answer pgproto3.BackendMessage
		for _, m := range []pgproto3.FrontendMessage{
			&pgproto3.StartupMessage{ProtocolVersion: 3 << 16, Parameters: map[string]string{"user": pgtest.Superuser}},
			&pgproto3.SASLInitialResponse{AuthMechanism: "SCRAM-SHA-256", Data: []byte(c.flag + ",,n=*,r=0123456789")},
		} {
			client.Send(m)
			if err := client.Flush(); err != nil {
				t.Fatal(err)
			}
			answer, err = client.Receive()
			if err != nil {
				t.Fatal(err)
			}
		}

		if got, _ := answer.Encode(nil); !bytes.Contains(got, []byte(c.want)) {
			t.Errorf("upstream-tls %q, flag %s: got %q, want %q", c.upstream.Mode, c.flag, got, c.want)
		}
		conn.Close()
	}
}

// tryPgx connects with pgx and disconnects.
func tryPgx(t *testing.T, conninfo string) error {
	c, err := pgx.Connect(t.Context(), conninfo)
	if err == nil {
		err = c.Close(t.Context())
	}
	return err
}

// TestClientTLSModes checks whether psql can connect for combinations of the proxy's client-tls setting and libpq's
// sslmode.
func TestClientTLSModes(t *testing.T) {
	t.Parallel()
	pg := pgtest.New(t, pgtest.Options{Auth: "scram-sha-256"})
	ca := newCA(t)
	cert := ca.issue("raftproxy", "127.0.0.1")
	const noTLS, onlyTLS = "server does not support SSL", "raftproxy accepts only TLS connections"

	for _, c := range []struct {
		mode    ClientTLSMode
		sslmode string
		want    string
	}{
		{ClientTLSOff, "disable", "1"},
		{ClientTLSOff, "prefer", "1"},
		{ClientTLSOff, "require", noTLS},
		{ClientTLSAllow, "disable", "1"},
		{ClientTLSAllow, "prefer", "1"},
		{ClientTLSAllow, "require", "1"},
		{ClientTLSAllow, "verify-full sslrootcert=" + ca.file, "1"},
		{ClientTLSAllow, "verify-full sslrootcert=" + newCA(t).file, "certificate verify failed"},
		{ClientTLSRequire, "disable", onlyTLS},
		{ClientTLSRequire, "allow", "1"}, // libpq tries plain text first, and TLS after the error
		{ClientTLSRequire, "prefer", "1"},
		{ClientTLSRequire, "verify-full gssencmode=prefer sslrootcert=" + ca.file, "1"},
	} {
		t.Run(string(c.mode)+"/"+strings.Fields(c.sslmode)[0], func(t *testing.T) {
			a := Access{ClientTLS: cert.clientTLS(c.mode)}
			_, addr := secureProxy(t, pg.Addr(), a)
			out := runPsql(t, conninfo(addr, pg.Password(), "sslmode="+c.sslmode), "SELECT 1")
			if !strings.Contains(out, c.want) {
				t.Errorf("psql prints %q, want %q", out, c.want)
			}
		})
	}

	t.Run("unix socket", func(t *testing.T) {
		dir := t.TempDir()
		l, err := net.Listen("unix", filepath.Join(dir, ".s.PGSQL.5432"))
		if err != nil {
			t.Fatal(err)
		}
		serveProxy(t, Config{Upstream: pg.Addr(), Access: Access{ClientTLS: cert.clientTLS(ClientTLSRequire)}}, l)
		out := runPsql(t, "host="+dir+" port=5432 user=postgres dbname=postgres sslmode=require password='"+pg.Password()+"'",
			"SELECT 1")
		if out != "1" {
			t.Errorf("psql prints %q, want 1", out)
		}

		c, err := net.Dial("unix", l.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		_ = c.SetDeadline(time.Now().Add(wireTimeout))
		converse(t, c, requestTLS, "N")
		converse(t, c, startupPacket(3<<16), "R")
	})
}

// TestTLSStartup checks that the proxy accepts all valid ways to begin TLS, and rejects some invalid ones.
func TestTLSStartup(t *testing.T) {
	t.Parallel()
	pg := sharedPostgres(t)
	ca := newCA(t)
	on := Access{ClientTLS: ca.issue("raftproxy", "127.0.0.1").clientTLS(ClientTLSAllow)}
	_, addr := secureProxy(t, pg.Addr(), on)
	_, plain := secureProxy(t, pg.Addr(), Access{})
	config := func(protocols ...string) *tls.Config {
		return &tls.Config{RootCAs: ca.pool, ServerName: "127.0.0.1", NextProtos: protocols}
	}
	const ok = "R\x00\x00\x00\x08\x00\x00\x00\x00"

	t.Run("requested", func(t *testing.T) {
		c := dialRaw(t, addr)
		converse(t, c, requestTLS, "S")
		converse(t, tls.Client(c, config()), startupPacket(3<<16), ok)
	})
	t.Run("requested in single bytes, after a request for GSSAPI encryption", func(t *testing.T) {
		c := dialRaw(t, addr)
		for _, b := range requestGSSENC[:7] {
			if _, err := c.Write([]byte{b}); err != nil {
				t.Fatal(err)
			}
		}
		converse(t, c, requestGSSENC[7:], "N")
		converse(t, c, requestTLS, "S")
		converse(t, tls.Client(c, config("postgresql")), startupPacket(3<<16), ok)
	})
	t.Run("declined, then plain", func(t *testing.T) {
		c := dialRaw(t, plain)
		converse(t, c, requestGSSENC, "N")
		converse(t, c, requestTLS, "N")
		converse(t, c, startupPacket(3<<16), ok)
	})
	t.Run("direct", func(t *testing.T) {
		converse(t, tls.Client(dialRaw(t, addr), config("postgresql")), startupPacket(3<<16), ok)
	})
	t.Run("direct without ALPN", func(t *testing.T) {
		c := tls.Client(dialRaw(t, addr), config())
		if err := c.Handshake(); err != nil {
			t.Fatal(err)
		}
		if b, err := io.ReadAll(c); len(b) > 0 || os.IsTimeout(err) {
			t.Fatalf("got %q, %v; want the end of the connection", b, err)
		}
	})
	t.Run("another protocol in ALPN", func(t *testing.T) {
		for _, direct := range []bool{true, false} {
			c := dialRaw(t, addr)
			if !direct {
				converse(t, c, requestTLS, "S")
			}
			err := tls.Client(c, config("h2", "http/1.1")).Handshake()
			if err == nil || !strings.Contains(err.Error(), "no application protocol") {
				t.Errorf("direct %v: the handshake returns %v, want no application protocol", direct, err)
			}
		}
	})
	t.Run("direct to a proxy without TLS", func(t *testing.T) {
		if err := tls.Client(dialRaw(t, plain), config("postgresql")).Handshake(); err == nil {
			t.Error("the handshake succeeded")
		}
	})
	t.Run("twice", func(t *testing.T) {
		for _, request := range [][]byte{requestTLS, requestGSSENC} {
			c := dialRaw(t, addr)
			converse(t, c, requestTLS, "S")
			secure := tls.Client(c, config())
			converse(t, secure, request, "E")
			readRefusal(t, secure, "C0A000\x00")
		}
	})
	t.Run("too old", func(t *testing.T) {
		c := dialRaw(t, addr)
		converse(t, c, requestTLS, "S")
		old := config()
		old.MinVersion = tls.VersionTLS10
		old.MaxVersion = tls.VersionTLS11
		err := tls.Client(c, old).Handshake()
		if err == nil || !strings.Contains(err.Error(), "protocol version not supported") {
			t.Errorf("the handshake with TLS 1.1 returned %v, want a refusal of the version", err)
		}
	})
	t.Run("1.2", func(t *testing.T) {
		c := dialRaw(t, addr)
		converse(t, c, requestTLS, "S")
		lowest := config()
		lowest.MaxVersion = tls.VersionTLS12
		converse(t, tls.Client(c, lowest), startupPacket(3<<16), ok)
	})
	t.Run("never finished", func(t *testing.T) {
		l := listenLoopback(t)
		serveProxy(t, Config{Upstream: pg.Addr(), Access: on, StartupTimeout: 2 * time.Second}, l)
		c := dialRaw(t, l.Addr().String())
		converse(t, c, requestTLS, "S")
		converse(t, c, []byte{0x16, 3}, "")
	})
}

// TestPlaintextInjection checks that the proxy refuses plain text that arrives together with the request for TLS,
// because an attacker in the network could have injected it. The proxy must not treat it as the client's data, neither
// before nor after the handshake.
func TestPlaintextInjection(t *testing.T) {
	t.Parallel()
	ca := newCA(t)
	reached := make(chan struct{}, 1)
	upstream := fakeUpstream(t, func(net.Conn) { reached <- struct{}{} })
	srv, addr := secureProxy(t, upstream, Access{ClientTLS: ca.issue("raftproxy", "127.0.0.1").clientTLS(ClientTLSAllow)})

	for name, stuffed := range map[string][]byte{
		"startup packet": startupPacket(3 << 16),
		"request":        requestTLS,
		"query":          query("SELECT 1"),
	} {
		t.Run(name, func(t *testing.T) {
			c := dialRaw(t, addr)
			converse(t, c, join(requestTLS, stuffed), "S")
			secure := tls.Client(c, &tls.Config{RootCAs: ca.pool, ServerName: "127.0.0.1"})
			converse(t, secure, nil, "E")
			readRefusal(t, secure, "C08P01\x00", "received unencrypted data")

			eventually(t, "the connection ends", func() bool {
				srv.mu.Lock()
				defer srv.mu.Unlock()
				return len(srv.conns)+len(srv.sessions) == 0
			})
			select {
			case <-reached:
				t.Error("the proxy has connected to the server")
			default:
			}
		})
	}
}

// TestClientCertificates checks that the proxy accepts a client with no certificate or a valid one, and refuses a
// certificate from an unknown CA.
func TestClientCertificates(t *testing.T) {
	t.Parallel()
	pg := sharedPostgres(t)
	ca := newCA(t)
	// Before version 15, libpq ignores IP addresses among the alternative names.
	access := Access{ClientTLS: ca.issue("127.0.0.1", "127.0.0.1").clientTLS(ClientTLSRequire)}
	access.ClientTLS.CAFile = ca.file
	_, addr := secureProxy(t, pg.Addr(), access)
	known, unknown := ca.issue("postgres"), newCA(t).issue("postgres")
	show := func(p pair) string { return " sslcert=" + p.certFile + " sslkey=" + p.keyFile }

	for _, c := range []struct{ name, show, want string }{
		{"none", "", "1"},
		{"of the CA", show(known), "1"},
		{"of another CA", show(unknown), "unknown ca"},
	} {
		t.Run(c.name, func(t *testing.T) {
			out := runPsql(t, conninfo(addr, "", "sslmode=verify-full", "sslrootcert="+ca.file, c.show), "SELECT 1")
			if (c.want == "1" && out != "1") || !strings.Contains(out, c.want) {
				t.Errorf("psql prints %q, want %q", out, c.want)
			}
		})
	}
}

// TestCertificateRenewal checks that SetAccess loads a renewed certificate for new clients, and that an open session
// continues.
func TestCertificateRenewal(t *testing.T) {
	t.Parallel()
	pg := pgtest.New(t, pgtest.Options{})
	before, after := newCA(t), newCA(t)
	cert := before.issue("raftproxy", "127.0.0.1")
	access := Access{ClientTLS: cert.clientTLS(ClientTLSRequire)}
	srv, addr := secureProxy(t, pg.Addr(), access)
	trusting := func(a *testCA) string { return conninfo(addr, "", "sslmode=verify-full", "sslrootcert="+a.file) }
	open := connectPgx(t, trusting(before))

	works := func() {
		t.Helper()
		if _, err := open.Exec(t.Context(), "SELECT raftable('k', 'v')"); err != nil {
			t.Errorf("the open session: %v", err)
		}
	}
	works()

	// Overwrite the proxy's certificate and key files with a renewed pair.
	renewed := after.issue("raftproxy", "127.0.0.1")
	for from, to := range map[string]string{renewed.certFile: cert.certFile, renewed.keyFile: cert.keyFile} {
		b, err := os.ReadFile(from)
		if err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(to, b, 0o600); err != nil {
			t.Fatal(err)
		}
	}

	connectPgx(t, trusting(before)) // the files are read only by SetAccess
	if err := srv.SetAccess(access); err != nil {
		t.Fatal(err)
	}
	works()
	connectPgx(t, trusting(after))

	if err := os.WriteFile(cert.keyFile, []byte("no key"), 0o600); err != nil {
		t.Fatal(err)
	}
	if err := srv.SetAccess(access); err == nil {
		t.Error("SetAccess accepts an invalid key")
	}
	works()
	connectPgx(t, trusting(after))
}

// TestUpstreamTLS checks each upstream-tls mode against servers with and without TLS, and with trusted and untrusted
// certificates.
func TestUpstreamTLS(t *testing.T) {
	t.Parallel()
	ca, stranger := newCA(t), newCA(t)
	named := newTLSPostgres(t, ca.issue("postgres", "127.0.0.1"), pgtest.Options{})
	elsewhere := newTLSPostgres(t, ca.issue("postgres", "db.example"), pgtest.Options{})
	plain := pgtest.New(t, pgtest.Options{})

	const noTLS = "PostgreSQL does not support TLS"
	const unknown = "certificate signed by unknown authority"
	const wrongName = "cannot validate certificate"
	for _, c := range []struct {
		name string
		pg   *pgtest.Server
		tls  UpstreamTLS
		want string
	}{
		{"disable", named, UpstreamTLS{Mode: UpstreamTLSDisable}, "f"},
		{"prefer", named, UpstreamTLS{Mode: UpstreamTLSPrefer}, "t"},
		{"prefer without", plain, UpstreamTLS{Mode: UpstreamTLSPrefer}, "f"},
		{"require", named, UpstreamTLS{Mode: UpstreamTLSRequire}, "t"},
		{"require without", plain, UpstreamTLS{Mode: UpstreamTLSRequire}, noTLS},
		{"require with a CA", named, UpstreamTLS{Mode: UpstreamTLSRequire, CAFile: stranger.file}, unknown},
		{"verify-ca", elsewhere, UpstreamTLS{Mode: UpstreamTLSVerifyCA, CAFile: ca.file}, "t"},
		{"verify-ca of another", named, UpstreamTLS{Mode: UpstreamTLSVerifyCA, CAFile: stranger.file}, unknown},
		{"verify-full", named, UpstreamTLS{Mode: UpstreamTLSVerifyFull, CAFile: ca.file}, "t"},
		{"verify-full of another host", elsewhere, UpstreamTLS{Mode: UpstreamTLSVerifyFull, CAFile: ca.file}, wrongName},
		{"verify-full of another CA", named, UpstreamTLS{Mode: UpstreamTLSVerifyFull, CAFile: stranger.file}, unknown},
		{"verify-full without", plain, UpstreamTLS{Mode: UpstreamTLSVerifyFull, CAFile: ca.file}, noTLS},
	} {
		t.Run(c.name, func(t *testing.T) {
			_, addr := secureProxy(t, c.pg.Addr(), Access{UpstreamTLS: c.tls})
			out := runPsql(t, conninfo(addr, "", "sslmode=disable"), seesTLS)
			if (len(c.want) == 1 && out != c.want) || !strings.Contains(out, c.want) {
				t.Errorf("psql prints %q, want %q", out, c.want)
			}
			if len(c.want) > 1 && !strings.Contains(out, "upstream-tls") {
				t.Errorf("psql prints %q, without the name of the setting", out)
			}
		})
	}

	t.Run("prefer with a failing handshake", func(t *testing.T) {
		// If a server accepts the request for TLS but the handshake fails, the proxy connects in plain text.
		requests := 0
		upstream := fakeUpstream(t, func(c net.Conn) {
			first := make([]byte, 8)
			if _, err := io.ReadFull(c, first); err != nil {
				return
			}
			requests++
			if requests == 1 && bytes.Equal(first, requestTLS) {
				_, _ = c.Write([]byte("Sorry, no TLS after all"))
				return
			}
			_, _ = c.Write(pgwire.AppendError(nil, &sqlstate.Error{State: "57P03", Message: "reached in plain text"}, "FATAL"))
		})

		_, addr := secureProxy(t, upstream, Access{UpstreamTLS: UpstreamTLS{Mode: UpstreamTLSPrefer}})
		c := dialRaw(t, addr)
		converse(t, c, startupPacket(3<<16), "E")
		readRefusal(t, c, "reached in plain text")
	})
}

// TestCancelOverTLS checks that a cancel request, sent with or without TLS, cancels a statement in a session that uses
// TLS on both sides of the proxy.
func TestCancelOverTLS(t *testing.T) {
	t.Parallel()
	ca := newCA(t)
	cert := ca.issue("both", "127.0.0.1")
	pg := newTLSPostgres(t, cert, pgtest.Options{})
	_, addr := secureProxy(t, pg.Addr(), Access{
		ClientTLS: cert.clientTLS(ClientTLSRequire), UpstreamTLS: UpstreamTLS{Mode: UpstreamTLSVerifyFull, CAFile: ca.file},
	})

	config := &tls.Config{RootCAs: ca.pool, ServerName: "127.0.0.1", NextProtos: []string{"postgresql"}}
	for name, dial := range map[string]func(t *testing.T) net.Conn{
		"TLS":   func(t *testing.T) net.Conn { return tls.Client(dialRaw(t, addr), config) },
		"plain": func(t *testing.T) net.Conn { return dialRaw(t, addr) },
	} {
		t.Run(name, func(t *testing.T) {
			victim := connectPgx(t, conninfo(addr, "", "sslmode=require"))
			failed := make(chan error, 1)
			go func() {
				_, err := victim.Exec(context.Background(), "SELECT pg_sleep(1000)")
				failed <- err
			}()

			watcher := connectPgx(t, pg.URL())
			eventually(t, "the statement runs", func() bool {
				var n int
				err := watcher.QueryRow(t.Context(),
					"SELECT count(*) FROM pg_stat_activity WHERE query LIKE 'SELECT pg_sleep%' AND state = 'active' AND pid = $1",
					victim.PgConn().PID()).Scan(&n)
				return err == nil && n == 1
			})

			c := dial(t)
			request := binary.BigEndian.AppendUint32([]byte{0, 0, 0, 16}, pgwire.CodeCancelRequest)
			request = binary.BigEndian.AppendUint32(request, victim.PgConn().PID())
			request = append(request, victim.PgConn().SecretKey()...)
			converse(t, c, request, "")
			if err := <-failed; err == nil || !strings.Contains(err.Error(), "57014") {
				t.Errorf("the statement ended with %v, want 57014", err)
			}
		})
	}
}

// TestCancelUpstreamTLS checks that the proxy also uses TLS to the server to forward a cancel request.
func TestCancelUpstreamTLS(t *testing.T) {
	t.Parallel()
	ca := newCA(t)
	cert := ca.issue("postgres", "127.0.0.1")
	key := []byte("a key of protocol 3.2 that has many bytes")
	got := make(chan []byte, 1)
	upstream := fakeUpstream(t, func(c net.Conn) {
		first := make([]byte, 8)
		if _, err := io.ReadFull(c, first); err != nil || !bytes.Equal(first, requestTLS) {
			got <- first
			return
		}
		_, _ = c.Write([]byte{'S'})
		secure := tls.Server(c, &tls.Config{Certificates: []tls.Certificate{cert.Certificate}})
		b := make([]byte, 8+len(key))
		_, _ = io.ReadFull(secure, b)
		got <- b
		_ = secure.Close()
	})

	_, addr := secureProxy(t, upstream, Access{UpstreamTLS: UpstreamTLS{Mode: UpstreamTLSVerifyFull, CAFile: ca.file}})
	request := binary.BigEndian.AppendUint32([]byte{0, 0, 0, byte(8 + len(key))}, pgwire.CodeCancelRequest)
	request = append(request, key...)
	converse(t, dialRaw(t, addr), request, "")
	if b := <-got; !bytes.Equal(b, request) {
		t.Errorf("the server got %q, want %q", b, request)
	}
}

// TestLargeValuesOverTLS checks that values larger than every buffer survive a round trip to the table and to the
// server, with TLS on both sides. A client that half-closes its connection must still get its result.
func TestLargeValuesOverTLS(t *testing.T) {
	t.Parallel()
	ca := newCA(t)
	cert := ca.issue("both", "127.0.0.1")
	pg := newTLSPostgres(t, cert, pgtest.Options{})
	_, addr := secureProxy(t, pg.Addr(), Access{
		ClientTLS: cert.clientTLS(ClientTLSRequire), UpstreamTLS: UpstreamTLS{Mode: UpstreamTLSRequire},
	})

	c := connectPgx(t, conninfo(addr, "", "sslmode=require"))
	for _, size := range []int{0, 1, 1 << 14, 1<<16 - 1, 1 << 20, 5 << 20} {
		value := strings.Repeat("x", size)
		var echo, local string
		if err := c.QueryRow(t.Context(), "SELECT $1::text", value).Scan(&echo); err != nil || echo != value {
			t.Fatalf("the server returns %d bytes, %v; want the same %d", len(echo), err, size)
		}
		if size > 1<<20 {
			continue
		}
		if _, err := c.Exec(t.Context(), "SELECT raftable('k', $1)", value); err != nil {
			t.Fatal(err)
		}
		if err := c.QueryRow(t.Context(), "SELECT raftable('k')").Scan(&local); err != nil || local != value {
			t.Fatalf("the table returns %d bytes, %v; want the same %d", len(local), err, size)
		}
	}

	raw := dialRaw(t, addr)
	converse(t, raw, requestTLS, "S")
	half := tls.Client(raw, &tls.Config{RootCAs: ca.pool, ServerName: "127.0.0.1"})
	if _, err := half.Write(append(startupPacket(3<<16), query("SELECT 'last words'")...)); err != nil {
		t.Fatal(err)
	}
	if err := half.CloseWrite(); err != nil {
		t.Fatal(err)
	}
	if b, err := io.ReadAll(half); err != nil || !bytes.Contains(b, []byte("last words")) {
		t.Errorf("after a half-close: got %q, %v; want the result", b, err)
	}
}

// TestInvalidAccess checks that Access.Check and New reject invalid TLS files and modes.
func TestInvalidAccess(t *testing.T) {
	t.Parallel()
	ca := newCA(t)
	cert, other := ca.issue("raftproxy", "127.0.0.1"), ca.issue("raftproxy", "127.0.0.1")
	empty := filepath.Join(t.TempDir(), "empty")
	if err := os.WriteFile(empty, nil, 0o600); err != nil {
		t.Fatal(err)
	}

	for _, c := range []struct {
		name string
		a    Access
		want string
	}{
		{"no certificate", Access{ClientTLS: ClientTLS{Mode: ClientTLSAllow}},
			"TLS to clients: cannot read  (no such file"},
		{"key of another", Access{
			ClientTLS: ClientTLS{Mode: ClientTLSAllow, CertFile: cert.certFile, KeyFile: other.keyFile},
		}, "private key does not match"},
		{"no CA", Access{
			ClientTLS: ClientTLS{Mode: ClientTLSAllow, CertFile: cert.certFile, KeyFile: cert.keyFile, CAFile: empty},
		}, "it has no certificate"},
		{"client mode", Access{ClientTLS: ClientTLS{Mode: "on"}}, `unknown mode "on"`},
		{"upstream mode", Access{UpstreamTLS: UpstreamTLS{Mode: "allow"}}, `TLS to PostgreSQL: unknown mode "allow"`},
		{"upstream CA", Access{UpstreamTLS: UpstreamTLS{Mode: UpstreamTLSVerifyFull, CAFile: "/nonexistent"}},
			"TLS to PostgreSQL: cannot read /nonexistent"},
		{"verify-ca", Access{UpstreamTLS: UpstreamTLS{Mode: UpstreamTLSVerifyCA}}, "verify-ca needs"},
		{"upstream key", Access{UpstreamTLS: UpstreamTLS{Mode: UpstreamTLSPrefer, CertFile: cert.certFile}},
			"TLS to PostgreSQL"},
	} {
		t.Run(c.name, func(t *testing.T) {
			if err := c.a.Check(); err == nil || !strings.Contains(err.Error(), c.want) {
				t.Errorf("Check: %v, want %q", err, c.want)
			}
			if _, err := New(Config{Upstream: "127.0.0.1:1", Table: wiretest.NewTable(), Access: c.a}); err == nil {
				t.Error("New accepts the rules")
			}
		})
	}
}
