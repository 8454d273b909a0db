package proxy

import (
	"bytes"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/raftproxy/raftproxy/internal/postgres/pgwire"
	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/wiretest"
)

// TestJoinedSets checks that the fast path combines the sets of a batch into few Raft commands, and produces the same
// responses and keys as a proxy without the fast path.
func TestJoinedSets(t *testing.T) {
	need.CIWithRace(t)
	t.Parallel()
	pg := pgtest.New(t, pgtest.Options{})
	slow, fast := wiretest.NewTable(), &commandTable{Table: wiretest.NewTable()}
	_, slowAddr := startProxy(t, Config{Upstream: pg.Addr(), Table: slow, NoShortcut: true})
	_, fastAddr := startProxy(t, Config{Upstream: pg.Addr(), Table: fast})
	single, joined := dialWire(t, slowAddr), dialWire(t, fastAddr)
	single.expect("CREATE TABLE d (n int UNIQUE INITIALLY DEFERRED)", "C CREATE")

	compare := func(commands int, requests ...[]byte) {
		t.Helper()
		slow.Fill(nil, nil)
		fast.Fill(nil, nil)

		for _, r := range append(requests, query("ROLLBACK; RESET ALL; TABLE d")) {
			single.deadline()
			joined.deadline()
			single.send(r)
			joined.send(r)
			if diff := cmp.Diff(single.begin(), joined.begin()) + cmp.Diff(slow.Rows(), fast.Rows()); diff != "" {
				t.Errorf("%q (-one by one +together):\n%s", requests, diff)
			}
		}

		if got := len(fast.take()); got > commands {
			t.Errorf("%q needs %d commands, want %d", requests, got, commands)
		}
	}

	const sets = `SELECT raftable('a', 'é\\'); SELECT raftable('b', CAST(-07 AS text)) AS b;
		SELECT raftable('c', value => 05000000000::text) IS NULL`
	for text, commands := range map[string]int{
		"#":                                1,
		"BEGIN; #; COMMIT":                 1,
		"BEGIN; #":                         1,
		"#; SELECT 1, raftable('b'); #":    2,
		"SELECT 1/0; #":                    0,
		"#; VACUUM":                        1,
		"LOCK d; #":                        1,
		"#; SET TRANSACTION DEFERRABLE":    1,
		"INSERT INTO d VALUES (1), (1); #": 1,
		"LOCK d; INSERT INTO d VALUES (1), (1); #":                             1,
		"INSERT INTO d VALUES (1); #; SELECT raftable(NULL, ''); #":            1,
		"BEGIN; #; SELECT raftable('k', $1); #":                                1,
		"SELECT raftable_on_commit('a', 'last'); #":                            1,
		"SELECT raftable_lock('l') IS NULL; #":                                 1,
		"SET raftable.timeout = '1min'; #":                                     1,
		"SET standard_conforming_strings = off; #":                             0,
		"SET client_encoding = LATIN1; #":                                      3,
		"BEGIN; #; SELECT raftable('" + strings.Repeat("k", 513) + "', ''); #": 2,
	} {
		compare(commands, query(strings.ReplaceAll(text, "#", sets)))
	}
	compare(0, query("BEGIN; SELECT 1/0"), query(sets+"; ROLLBACK"))

	run := func(key, format, value string) []byte {
		body := pgwire.AppendValue([]byte("\x00\x00\x00\x01\x00"+format+"\x00\x02"), []byte(key))
		return join(rawMessage('B', string(pgwire.AppendValue(body, []byte(value)))+"\x00\x00"), executeOf(""))
	}
	const text, binary = "\x00", "\x01"
	for _, cast := range []string{"CAST($2 AS text)", "$2::text", "$2::varchar"} {
		for oid, size := range integerBytes {
			valid := join(pgwire.NewParse("", "SELECT raftable($1, "+cast+")", 0, oid),
				pgwire.NewDescribe(pgwire.Statement, ""), run("a", text, "+007"), run("b", text, "-0"),
				run("c", binary, string(bytes.Repeat([]byte{0x80}, size))))
			compare(1, join(valid, syncMessage))
			for _, odd := range []string{"", "x", " 1 ", "0x10", "1_0", "32768", "2147483648", "9223372036854775808"} {
				compare(2, join(valid, run("d", text, odd), syncMessage))
				compare(2, join(valid, run("d", binary, odd), syncMessage))
			}
		}
	}
}
