package proxy

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
)

// TestFallbackDetection checks which connections without TLS count as the second attempt of a refused client.
func TestFallbackDetection(t *testing.T) {
	var r tlsRefusals
	now := time.Now()
	refused, other := clientIdentity{host: "a"}, clientIdentity{host: "b"}
	expect := func(what string, client clientIdentity, want transport) {
		t.Helper()
		if got := r.classifyPlain(client, now); got != want {
			t.Errorf("%s: got %d, want %d", what, got, want)
		}
	}
	r.noteBinding(refused, now)
	r.noteBinding(refused, now)
	expect("another client", other, transportPlain)
	expect("first connection of a pool", refused, transportFellBack)
	expect("second connection of a pool", refused, transportFellBack)
	expect("more connections than refusals", refused, transportPlain)

	r.noteBinding(refused, now)
	now = now.Add(fallbackWindow + time.Second)
	expect("long after the refusal", refused, transportPlain)

	for range 2 * maxBindingRefusals {
		r.noteBinding(other, now)
	}
	r.noteBinding(refused, now)
	if len(r.pending) > maxBindingRefusals {
		t.Errorf("%d refusals are remembered", len(r.pending))
	}
	expect("after many refusals", refused, transportFellBack)
}

// TestRejectLine: a reject line in pg_hba.conf suggests upstream-tls only while no login without TLS has succeeded.
func TestRejectLine(t *testing.T) {
	t.Parallel()
	pg := pgtest.New(t, pgtest.Options{})
	const rules = "local all all trust\nhost all banned all reject\nhost all all all trust\n"
	if err := os.WriteFile(filepath.Join(pg.DataDir(), "pg_hba.conf"), []byte(rules), 0o600); err != nil {
		t.Fatal(err)
	}
	if err := pg.Restart(t.Context()); err != nil {
		t.Fatal(err)
	}
	srv, addr := secureProxy(t, pg.Addr(), Access{})
	wantBlame := func(when string, want bool) {
		t.Helper()
		out := runPsql(t, conninfo(addr, "", "user=banned"), "SELECT 1")
		if !strings.Contains(out, "pg_hba.conf rejects") || strings.Contains(out, "upstream-tls") != want {
			t.Errorf("%s, psql prints %q, want a rejection that names upstream-tls: %v", when, out, want)
		}

		eventually(t, "the session has ended", func() bool { return srv.Sessions() == 0 })
		if got := !srv.Counts().Encryption.UpstreamRefused.IsZero(); got != want {
			t.Errorf("%s, UpstreamRefused is set: %v, want %v", when, got, want)
		}
	}

	wantBlame("before the first login", true)
	dialWire(t, addr).c.Close()
	wantBlame("after a login without TLS", false)
}
