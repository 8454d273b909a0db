package proxy

import (
	"slices"
	"strings"
	"testing"

	"github.com/raftproxy/raftproxy/internal/picture"
	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/testing/wiretest"
	"github.com/raftproxy/raftproxy/proxy/internal/keys"
)

// mediumTable is a table that reports twice the size of keys.SmallTable. The proxy therefore tries to send PostgreSQL
// only the keys that a statement needs, but can still fall back to sending the whole table.
type mediumTable struct{ *wiretest.Table }

func (mediumTable) Bytes() int { return 2 * keys.SmallTable }

// sessionInEncoding creates a database with an encoding, and connects a client that uses UTF-8 to it.
func sessionInEncoding(t *testing.T, pg *pgtest.Server, addr, encoding string) *computedSession {
	t.Helper()
	err := pgtest.Execute(t.Context(), pg.URL(),
		`CREATE DATABASE "`+encoding+`" TEMPLATE template0 LOCALE 'C' ENCODING `+encoding)
	if err != nil {
		t.Fatal(err)
	}

	return connectTo(t, pgtest.URL(addr, pg.Password())+"&client_encoding=UTF8&dbname="+encoding)
}

// TestKeysOutsideClientEncoding checks that a statement succeeds although it computes a key that cannot be converted to
// the client's encoding. It also succeeds if the table has a value that the database cannot store, provided that the
// statement does not need that value.
func TestKeysOutsideClientEncoding(t *testing.T) {
	t.Parallel()
	pg, table := pgtest.New(t, pgtest.Options{}), mediumTable{wiretest.NewTable()}
	_, addr := startProxy(t, Config{Upstream: pg.Addr(), Table: table})
	for _, encoding := range []string{"SQL_ASCII", "WIN1252"} {
		table.Fill(map[string]string{"a": "1", "b": "é"}, nil)
		s := sessionInEncoding(t, pg, addr, encoding)
		expect := func(sql, want string) {
			t.Helper()
			r := s.ExecParams(t.Context(), sql, nil, nil, nil, nil).Read()
			var got []string
			for _, row := range r.Rows {
				got = append(got, string(row[0]))
			}
			if r.Err != nil || strings.Join(got, ",") != want {
				t.Errorf("%s: %s: got %q, %v; want %s", encoding, sql, got, r.Err, want)
			}
		}

		s.run(`CREATE TABLE t (k text); INSERT INTO t VALUES ('a'), (E'caf\x81'), ('b'); SET app.part = E'caf\x81'`)
		expect("SELECT raftable(k) FROM t", "1,,é")
		expect("SELECT raftable(current_setting('app.part')) IS NULL", "t")
		table.Put("other", "значение")
		expect("SELECT raftable(k) FROM t WHERE length(k) = 1", "1,é")
	}
}

// TestListsInSQLASCII checks that lists return non-ASCII values in a SQL_ASCII database. Such a database rejects
// Unicode escapes, so the proxy must send the table in the client's encoding.
func TestListsInSQLASCII(t *testing.T) {
	t.Parallel()
	pg, table := pgtest.New(t, pgtest.Options{}), wiretest.NewTable()
	table.Put("name", "Zoë")
	_, addr := startProxy(t, Config{Upstream: pg.Addr(), Table: table})
	sessionInEncoding(t, pg, addr, "SQL_ASCII")

	w := dialWire(t, addr, "database", "SQL_ASCII")
	for _, sql := range []string{
		"SELECT value FROM raftable() ORDER BY key",
		"SELECT coalesce(raftable(k), 'none') FROM (VALUES ('name')) AS t (k)",
		"SELECT value FROM raftable_changes(prefix => 'name') WHERE key IS NOT NULL",
	} {
		for protocol, as := range bothProtocols {
			for encoding, want := range map[string]string{"UTF8": "Zoë", "SQL_ASCII": "Zoë", "LATIN1": "Zo\xeb"} {
				said := w.request(as("SET client_encoding = "+encoding, sql).messages)
				if !slices.Contains(said, "D "+quoted([]byte(want))) {
					t.Errorf("%s, %s: %s returns %q, want %q", protocol, encoding, sql, said, want)
				}
			}
		}
	}
}

// shortTable simulates a memory shortage: it evicts each Picture (a snapshot of the table) as soon as a session has
// taken it.
type shortTable struct{ mediumTable }

func (t shortTable) Picture() (picture.Picture, error) {
	p, err := t.mediumTable.Picture()
	return shortPicture{p}, err
}

type shortPicture struct{ picture.Picture }

func (shortPicture) OnShortage(drop func()) (stop func()) {
	drop()
	return func() {}
}

// TestWholeTableNeedsNoPicture runs a statement for which the proxy sends the whole table to PostgreSQL. The session's
// snapshot of the table (its Picture) is then no longer needed, so the statement must succeed although that snapshot is
// evicted, as in a memory shortage.
func TestWholeTableNeedsNoPicture(t *testing.T) {
	t.Parallel()
	pg, table := pgtest.New(t, pgtest.Options{}), shortTable{mediumTable{wiretest.NewTable()}}
	table.Put("a", "1")
	_, addr := startProxy(t, Config{Upstream: pg.Addr(), Table: table})
	s := sessionInEncoding(t, pg, addr, "SQL_ASCII")

	const sql = "SELECT raftable(chr(n)) FROM generate_series(97, 97) n"
	r := s.ExecParams(t.Context(), sql, nil, nil, nil, nil).Read()
	if r.Err != nil || len(r.Rows) != 1 || string(r.Rows[0][0]) != "1" {
		t.Fatalf("%s: got %q, %v; want one row with 1", sql, r.Rows, r.Err)
	}
	s.run(sql)
}

// TestEncodingChangesAfterBind changes client_encoding between Bind and Execute. The statement has a get for which
// PostgreSQL returns the key in each row, and the proxy replaces the key with its value. The proxy must use the new
// encoding for both. If the value cannot be converted to it, the session must end with 22P05.
func TestEncodingChangesAfterBind(t *testing.T) {
	t.Parallel()
	pg, table := sharedPostgres(t), wiretest.NewTable()
	table.Fill(map[string]string{"é": "è", "a": "ж"}, nil)
	_, addr := startProxy(t, Config{Upstream: pg.Addr(), Table: table})

	change := []string{`parse "s" "SET client_encoding = LATIN1"`, `bind "p" "s"`, `execute "p" 0`}
	start := func(key string, between ...string) *wireConn {
		w := dialWire(t, addr)
		w.expect("BEGIN", "C BEGIN")
		bind := []string{`parse "" "SELECT raftable(chr(n)) FROM (VALUES (` + key + `)) v (n)"`, `bind "" ""`}
		w.send(encodeLines(t, slices.Concat(bind, change, between, []string{`execute "" 0`, "sync"})...))
		return w
	}

	for _, between := range [][]string{nil, {"sync"}} {
		w := start("233", between...)
		if between != nil {
			w.begin()
		}
		if said := w.begin(); !slices.Contains(said, `D "\xe8"`) {
			t.Errorf("with %q before Execute: got %q, want the value in LATIN1", between, said)
		}
	}

	w := start("97", "sync")
	w.begin()
	said := w.begin() // begin uses the buffered reader, which may already hold the error
	if len(said) != 2 || !strings.HasPrefix(said[0], `E S="FATAL" C="22P05"`) ||
		!strings.Contains(said[0], "client_encoding has changed") ||
		said[1] != "end: connection closed" {
		t.Errorf("got %q, want FATAL 22P05 and the end of the session", said)
	}
}
