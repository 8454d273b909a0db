package proxy

import (
	"fmt"
	"slices"
	"testing"
)

// TestLaterOperators checks that a key concatenated with || has the value that PostgreSQL computes, even after users
// define their own || operators during the session. The proxy may use the fast path only where PostgreSQL could not
// choose such an operator.
func TestLaterOperators(t *testing.T) {
	t.Parallel()
	rig := newTxRig(t)
	rig.table.Fill(map[string]string{"a1": "a1", "theirs": "theirs"}, nil) // each value equals its key
	w, control := dialWire(t, rig.addr), rig.controls["postgres"]
	expect := func(key string, alone bool) {
		t.Helper()
		want := w.request(query("SELECT " + key))[1]
		for protocol, encode := range bothProtocols {
			get := encode("SELECT raftable(" + key + ")").messages
			if said := w.request(get); !slices.Contains(said, want) {

				t.Errorf("%s (%s): got %q, want %s", key, protocol, said, want)
			}
			if sent := rig.traffic(w, get); (len(sent) == 0) != alone {
				t.Errorf("%s (%s): the server receives %q; want an answer without the server: %v", key, protocol, sent, alone)
			}
		}
	}
	expect("'a' || '1'", true)

	control.succeed(query("CREATE DOMAIN word AS text"))
	types := []string{"text", "varchar", "name", "bpchar", "word", "int", "anyelement"}
	for _, left := range types {
		for _, right := range types {
			control.succeed(query(fmt.Sprintf("CREATE FUNCTION f(%[1]s, %[2]s) RETURNS text LANGUAGE sql "+
				"AS $$SELECT 'theirs'$$; CREATE OPERATOR || (FUNCTION = f, LEFTARG = %[1]s, RIGHTARG = %[2]s)", left, right)))
		}
	}
	for _, key := range []string{"'a' || '1'", "'a'::text || '1'", "'a' || '1'::varchar::text", "'a' || '' || '1'"} {
		expect(key, true)
	}
	expect("'a'::text || 1", false)
	expect("'a' || '1'::varchar", false)

	expect("'a' || '1'", true)
	w.succeed(query("SELECT set_config('search' || '_path', 'public, PG_CATALOG', false)"))
	w.expect("SELECT raftable('a' || '1')", `D "theirs"`)
	expect("'a' || '1'", false)
}

// TestJoinedKeyTakesSnapshot checks that a get with a concatenated key takes the snapshot of a REPEATABLE READ
// transaction, so that the transaction does not see rows that are inserted afterwards.
func TestJoinedKeyTakesSnapshot(t *testing.T) {
	t.Parallel()
	rig := newTxRig(t)
	w, control := dialWire(t, rig.addr), rig.controls["postgres"]
	control.succeed(query("CREATE TABLE later (n int)"))
	for _, encode := range bothProtocols {
		w.succeed(query("BEGIN ISOLATION LEVEL REPEATABLE READ"))
		w.succeed(encode("SELECT raftable('a' || '1')").messages)
		control.succeed(query("INSERT INTO later VALUES (1)"))
		w.expect("SELECT count(*) FROM later", `D "0"`)
		w.succeed(query("ROLLBACK; DELETE FROM later"))
	}
}

// TestJoinedKeyAddsNoMessages checks that a get with a concatenated key causes no notice or error where PostgreSQL
// would send none.
func TestJoinedKeyAddsNoMessages(t *testing.T) {
	t.Parallel()
	w := dialWire(t, newTxRig(t).addr)
	w.succeed(query("SELECT raftable('no' || 'key', timeout_ms => 99)"))

	// The unused parameter is a binary false (a zero byte), so it would cause an error if it were read as text.
	w.succeed(encodeLines(t, `parse "" "SELECT raftable('a' || '1')" 16`, `bind "" "" p=1 "\x00"`, `execute "" 0`, "sync"))
}
