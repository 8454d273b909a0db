package proxy

import (
	"context"
	"crypto/tls"
	"flag"
	"math/rand/v2"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/rs/zerolog"

	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/wiretest"
)

var rewrite = flag.Bool("rewrite", false, "update testdata/wire from the oracle, and the table of TestCosts")

// oracle is the SQL that creates the reference implementation: the raftable functions as real SQL functions over an
// ordinary table.
var oracle = func() string {
	functions, err := os.ReadFile("../internal/suites/oracle/testdata/functions.sql")
	if err != nil {
		panic(err)
	}
	return "CREATE SCHEMA harness;" + string(functions)
}()

// startProxy starts a proxy on a loopback address. It stops when the test ends.
func startProxy(t testing.TB, cfg Config) (srv *Server, addr string) {
	t.Helper()
	srv, err := New(cfg)
	if err != nil {
		t.Fatal(err)
	}
	srv.planLimit = time.Hour // parsing long query strings can take long on a busy machine
	return srv, serve(t, srv)
}

// startUnixProxy is like startProxy, with a Unix socket. Unlike TCP, such a socket delivers a small write in one piece,
// and its buffers do not grow.
func startUnixProxy(t testing.TB, cfg Config) (srv *Server, path string) {
	t.Helper()
	srv, _ = startProxy(t, cfg)
	path = filepath.Join(t.TempDir(), "s")
	l, err := net.Listen("unix", path)
	if err != nil {
		t.Fatal(err)
	}
	serveOn(t, srv, l)
	return srv, path
}

// serve runs a proxy on a loopback address until the test ends.
func serve(t testing.TB, srv *Server) (addr string) {
	t.Helper()
	l := listenLoopback(t)
	serveOn(t, srv, l)
	return l.Addr().String()
}

// serveOn runs a proxy until the test ends.
func serveOn(t testing.TB, srv *Server, l net.Listener) {
	done := make(chan error, 1)
	go func() { done <- srv.Serve(l) }()
	t.Cleanup(func() {
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		defer cancel()
		_ = srv.Shutdown(ctx)
		if err := <-done; err != ErrServerClosed {
			t.Errorf("Serve: %v", err)
		}
	})
}

func testLogger(t testing.TB) zerolog.Logger {
	return zerolog.New(zerolog.NewTestWriter(t)).Level(zerolog.InfoLevel)
}

// manyBytes limits how finely a long write is split: only its first manyBytes bytes are sent one by one.
const manyBytes = 5000

// cuts are the ways to split the client's writes.
var cuts = map[string]func([]byte) [][]byte{
	"whole": nil,
	"single bytes": func(b []byte) [][]byte {
		var out [][]byte
		for i := range min(len(b), manyBytes) {
			out = append(out, b[i:i+1])
		}
		if len(b) > manyBytes {
			out = append(out, b[manyBytes:])
		}
		return out
	},
	"random borders": func(b []byte) [][]byte {
		var out [][]byte
		for len(b) > 0 {
			n := 1 + rand.IntN(min(len(b), 40))
			if len(b) > manyBytes {
				n = 1 + rand.IntN(len(b))
			}
			out = append(out, b[:n])
			b = b[n:]
		}
		return out
	},
}

// wireVariant is a way to run the scripts through a proxy.
type wireVariant struct {
	name  string
	to    wireTarget
	cut   string // key in cuts: how the client splits its writes, or its TLS records
	every int    // run only every n-th script
}

// wireVariants starts several proxies for one server, and returns the ways to run the scripts through them. Two proxies
// are tested with every way of splitting the client's writes: one without TLS, and one with TLS on both sides. For the
// second, the encrypted records are split as well. The proxies with TLS on only one side run only some of the scripts.
func wireVariants(t *testing.T, options pgtest.Options, table Table) []wireVariant {
	t.Helper()
	ca := newCA(t)
	cert := ca.issue("both", "127.0.0.1")
	behind := newTLSPostgres(t, cert, options)
	client := Access{ClientTLS: cert.clientTLS(ClientTLSRequire)}
	upstream := Access{UpstreamTLS: UpstreamTLS{Mode: UpstreamTLSVerifyFull, CAFile: ca.file}}

	start := func(a Access, noShortcut bool) wireTarget {
		to := wireTarget{noFastPath: noShortcut}
		_, to.addr = startProxy(t, Config{
			Upstream: behind.Addr(), Table: table, Logger: testLogger(t), Access: a, NoShortcut: noShortcut,
		})
		if a.ClientTLS.Mode != "" {
			to.tls = &tls.Config{RootCAs: ca.pool, ServerName: "127.0.0.1"}
		}
		return to
	}
	proxy := func(a Access) wireTarget { return start(a, false) }

	server := start(Access{}, true)
	plain, both := proxy(Access{}), proxy(Access{ClientTLS: client.ClientTLS, UpstreamTLS: upstream.UpstreamTLS})
	ragged := both
	ragged.cut = cuts["random borders"]

	whole, each, all, part := 1, 1, 1, 4
	if need.BelowNight() {
		each, all, part = 4, 10, 20
	}
	if !need.Race && need.BelowCI(t) {
		whole, each, all, part = 3, 36, 80, 120
	}

	return []wireVariant{
		{"whole", plain, "whole", whole},
		{"single bytes", plain, "single bytes", each},
		{"random borders", plain, "random borders", each},
		{"all on the server, whole", server, "whole", each},
		{"all on the server, random borders", server, "random borders", each},
		{"TLS, whole", both, "whole", all},
		{"TLS, single bytes", both, "single bytes", all},
		{"TLS, random borders", both, "random borders", all},
		{"TLS, cut records", ragged, "whole", all},
		{"TLS of the client, whole", proxy(client), "whole", part},
		{"TLS of the client, random borders", proxy(client), "random borders", part},
		{"TLS to the server, whole", proxy(upstream), "whole", part},
		{"TLS to the server, random borders", proxy(upstream), "random borders", part},
	}
}

// fastPathOnly names the scripts that give the recorded result only if the proxy answers their statements itself. Each
// has a statement that both sets a key and lists the table. If PostgreSQL ran that statement, the key would be set once
// for each listed row.
var fastPathOnly = []string{"simple/a set beside records", "simple/a set beside an empty list"}

// recordedVersion is the version of PostgreSQL whose responses are in testdata/wire.
const recordedVersion = 15

// minimumVersion maps scripts to the first PostgreSQL version that supports them. Earlier versions never send a
// response for which the script waits.
var minimumVersion = map[string]int{
	"copy/a query where a query string with calls expects data": 14, // version 13 keeps the connection open
	"replication/a base backup is streamed":                     15, // the syntax of BASE_BACKUP has changed
}

// commitsOpenPipeline lists the scripts in which the proxy is known to differ from PostgreSQL 18 and later. There, a
// simple query no longer commits the implicit transaction of an unfinished pipeline. Through the proxy, a simple query
// with a call still does, so these scripts are compared with the responses recorded from an older version.
var commitsOpenPipeline = []string{
	"pipelines/a simple query inside a pipeline",
	"pipelines_more/a simple query ends an implicit transaction",
	"transactions/the end of an implicit transaction may fail",
}

// TestWire plays the scripts in testdata/wire against a plain PostgreSQL server and through the proxy. The
// responses must be equal, apart from the known differences. On recordedVersion, they must also match the files.
func TestWire(t *testing.T) {
	t.Parallel()
	version := pgtest.Version(t)
	if *rewrite && version != recordedVersion {
		t.Fatalf("-rewrite needs PostgreSQL %d, but found %d", recordedVersion, version)
	}
	files, err := filepath.Glob("../testdata/wire/*.txt")
	if err != nil || len(files) == 0 {
		t.Fatalf("no scripts: %v", err)
	}

	options := pgtest.Options{Config: []string{"wal_level = logical", "max_prepared_transactions = 5"}}
	plain := pgtest.New(t, options)
	control := dialWire(t, plain.Addr())
	control.run(&script{lines: []string{"> query " + quote(oracle), "> wait"}})
	table := wiretest.NewTable()
	table.Revision() // makes the table record its changes
	ways := wireVariants(t, options, table)

	number := 0
	for _, file := range files {
		scripts := readScripts(t, file)
		for _, s := range scripts {
			number++
			name := strings.TrimSuffix(filepath.Base(file), ".txt") + "/" + s.name
			if version < minimumVersion[name] {
				continue
			}
			t.Run(name, func(t *testing.T) {
				control.run(&script{lines: []string{`> query "SELECT harness.fill('{}', '{}')"`, "> wait"}})
				said := play(t, wireTarget{addr: plain.Addr()}, nil, s)
				switch diff := cmp.Diff(s.want, said); {
				case slices.ContainsFunc(said, func(line string) bool { return strings.HasSuffix(line, "end: timeout") }):
					t.Fatalf("the script waits for a response that PostgreSQL does not send:\n%s", diff)
				case version >= 18 && slices.Contains(commitsOpenPipeline, name):
					if diff == "" {
						t.Error("PostgreSQL responds as recorded: remove the script from commitsOpenPipeline")
					}
					t.Logf("known difference: a simple query with a call commits the pipeline (-proxy +postgres):\n%s", diff)
				case *rewrite || version != recordedVersion:
					s.want = said
				case diff != "":
					t.Fatalf("PostgreSQL responds differently (-script +postgres):\n%s", diff)
				}

				// Ignore the hints for wrong arguments, which the proxy replaces with its own.
				want := wiretest.WithoutAdvice(version, s.want)
				for i, way := range ways {
					if (number+i)%way.every != 0 || (way.to.noFastPath && slices.Contains(fastPathOnly, name)) {
						continue
					}
					table.Fill(nil, nil)
					got := wiretest.WithoutAdvice(version, play(t, way.to, cuts[way.cut], s))
					if diff := cmp.Diff(want, got); diff != "" {
						t.Errorf("%s: the proxy responds differently (-postgres +proxy):\n%s", way.name, diff)
					}
				}
			})
		}
		if *rewrite {
			writeScripts(t, file, scripts)
		}
	}
}

func quote(s string) string {
	return "\"" + strings.NewReplacer("\\", "\\\\", "\"", "\\\"", "\n", "\\n", "\t", "\\t").Replace(s) + "\""
}
