package proxy

import (
	"bytes"
	"context"
	"testing"

	"github.com/raftproxy/raftproxy/internal/postgres/pgwire"
	"github.com/raftproxy/raftproxy/internal/testing/wiretest"
)

// benchServer responds to each message as PostgreSQL does for a SELECT with one text column and one row. It
// collects the responses to all messages of a write in one buffer. It allocates no memory, so that only the
// allocations of the proxy are measured.
type benchServer struct {
	answer []byte
	// parameters is the number of parameters in a ParameterDescription.
	parameters byte
	// bind is the last Bind message. It shows the values that the proxy has sent.
	bind []byte
	// settings is set if the last Parse was the proxy's query for the settings of calls, which are both NULL here.
	settings bool
}

const (
	benchColumns = "T\x00\x00\x00\x1c\x00\x01key\x00" +
		"\x00\x00\x00\x00\x00\x00\x00\x00\x00\x19\xff\xff\xff\xff\xff\xff\x00\x00"
	benchRow      = "D\x00\x00\x00\x0b\x00\x01\x00\x00\x00\x017"
	benchSettings = "D\x00\x00\x00\x0e\x00\x02\xff\xff\xff\xff\xff\xff\xff\xff"
	benchComplete = "C\x00\x00\x00\x0dSELECT 1\x00"
	benchReady    = "Z\x00\x00\x00\x05I"
)

func (v *benchServer) receive(b []byte) {
	v.answer = v.answer[:0]
	for len(b) >= pgwire.HeaderSize {
		typ, size := pgwire.Header(b)
		v.message(typ, b[:size])
		b = b[size:]
	}
}

func (v *benchServer) message(typ byte, msg []byte) {
	say := func(s string) { v.answer = append(v.answer, s...) }
	switch typ {
	case 'P':
		v.settings = bytes.Contains(msg, []byte("current_setting"))
		say("1\x00\x00\x00\x04")
	case 'B':
		v.bind = append(v.bind[:0], msg...)
		say("2\x00\x00\x00\x04")
	case 'D':
		if msg[pgwire.HeaderSize] == 'S' {
			at := len(v.answer)
			say("t\x00\x00\x00\x00\x00")
			v.answer = append(v.answer, v.parameters)
			for range v.parameters {
				say("\x00\x00\x00\x19")
			}
			pgwire.Finish(v.answer, at)
		}
		say(benchColumns)
	case 'E':
		if v.settings {
			v.settings = false
			say(benchSettings + benchComplete)
			break
		}
		say(benchRow + benchComplete)
	case 'C':
		say("3\x00\x00\x00\x04")
	case 'S':
		say(benchReady)
	case 'Q':
		say(benchColumns + benchRow + benchComplete + benchReady)
	}
}

// rewrittenSession returns a session with a benchServer. The keys 1 to 100 have values.
func rewrittenSession(tb testing.TB) (s *session, server *benchServer, said *bytes.Buffer) {
	tb.Helper()
	table := wiretest.NewTable()
	for i := range 100 {
		key := itoa(i + 1)
		if err := table.Set(context.Background(), []byte(key), []byte("value "+key)); err != nil {
			tb.Fatal(err)
		}
	}

	srv, err := New(Config{Upstream: "127.0.0.1:1", Table: table})
	if err != nil {
		tb.Fatal(err)
	}

	said = &bytes.Buffer{}
	server = &benchServer{}
	conn := &fakeConn{}
	s = newSession(&srv.shared, &fakeConn{write: func(b []byte) { said.Write(b) }}, conn, "")
	conn.write = func(b []byte) {
		server.receive(b)
		if len(server.answer) == 0 {
			return
		}
		if err := s.responses.Feed(server.answer); err != nil {
			tb.Fatal(err)
		}
	}

	if err := s.serverSays([]byte(benchReady)); err != nil {
		tb.Fatal(err)
	}
	said.Reset()
	return s, server, said
}

// rewrittenRuns are ways to run a statement with a call in its condition. Each run executes the statement
// once.
var rewrittenRuns = []struct {
	name    string
	prepare []string // sent once before the runs
	run     []string
	want    string // the expected response to the run messages
}{
	{
		name: "simple",
		run:  []string{`query "SELECT key FROM kv WHERE value = raftable('7')"`},
		want: benchColumns + benchRow + benchComplete + benchReady,
	},
	{
		name:    "prepared",
		prepare: []string{`parse "P_0" "SELECT key FROM kv WHERE value = raftable('7')"`, `sync`},
		run:     []string{`bind "" "P_0"`, `describe P ""`, `execute ""`, `sync`},
		want:    "2\x00\x00\x00\x04" + benchColumns + benchRow + benchComplete + benchReady,
	},
	{
		name:    "parameter",
		prepare: []string{`parse "P_0" "SELECT key FROM kv WHERE value = raftable($1)"`, `sync`},
		run:     []string{`bind "" "P_0" "7"`, `describe P ""`, `execute ""`, `sync`},
		want:    "2\x00\x00\x00\x04" + benchColumns + benchRow + benchComplete + benchReady,
	},
	{
		name: "unnamed",
		run: []string{
			`parse "" "SELECT key FROM kv WHERE value = raftable('7')"`, `bind "" ""`, `describe P ""`, `execute ""`, `sync`,
		},
		want: "1\x00\x00\x00\x042\x00\x00\x00\x04" + benchColumns + benchRow + benchComplete + benchReady,
	},
}

// BenchmarkRewritten measures the proxy's processing time, without system calls, for a statement that it rewrites to
// pass a value from the table to PostgreSQL.
func BenchmarkRewritten(b *testing.B) {
	for _, r := range rewrittenRuns {
		b.Run(r.name, func(b *testing.B) {
			s, server, said := rewrittenSession(b)
			run := messages(b, r.run...)
			if err := s.clientSays(messages(b, r.prepare...)); err != nil {
				b.Fatal(err)
			}

			b.ReportAllocs()
			b.SetBytes(int64(len(run)))
			for b.Loop() {
				said.Reset()
				if err := s.clientSays(run); err != nil {
					b.Fatal(err)
				}
			}

			if said.String() != r.want {
				b.Fatalf("the client got %q, want %q", said, r.want)
			}
			if !bytes.Contains(server.bind, []byte("\x00\x00\x00\x07value 7")) {
				b.Fatalf("the server got %q, want a Bind with the value of key 7", server.bind)
			}
		})
	}
}

// TestRewrittenAllocatesNothing checks that the proxy allocates no memory when it runs a rewritten statement that it
// has parsed before.
func TestRewrittenAllocatesNothing(t *testing.T) {
	for _, r := range rewrittenRuns {
		if r.name == "unnamed" {
			// Skip this case: each run sends a Parse, for which the proxy must allocate a statement.
			continue
		}
		t.Run(r.name, func(t *testing.T) {
			s, _, said := rewrittenSession(t)
			run := messages(t, r.run...)
			if err := s.clientSays(messages(t, r.prepare...)); err != nil {
				t.Fatal(err)
			}

			n := testing.AllocsPerRun(100, func() {
				said.Reset()
				if err := s.clientSays(run); err != nil {
					t.Fatal(err)
				}
			})
			if n != 0 {
				t.Errorf("a run makes %v allocations, want 0", n)
			}
		})
	}
}
