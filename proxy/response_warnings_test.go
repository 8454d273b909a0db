package proxy

import (
	"strings"
	"testing"

	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/testing/wiretest"
)

// permanentTable is a table in which only the key "permanent" does not expire.
type permanentTable struct{ *wiretest.Table }

func (permanentTable) Permanent(key []byte) bool { return string(key) == "permanent" }

// TestLikelyMistakes checks the warnings and errors for calls that would not do what their authors expect.
func TestLikelyMistakes(t *testing.T) {
	t.Parallel()
	pg := pgtest.New(t, pgtest.Options{})
	_, addr := startProxy(t, Config{Upstream: pg.Addr(), Table: permanentTable{wiretest.NewTable()}})
	w := dialWire(t, addr)
	notices := func(want int, messages ...string) {
		t.Helper()
		var lines []string
		for _, m := range append(messages, "wait") {
			lines = append(lines, "> "+m)
		}
		said := strings.Join(w.run(&script{lines: lines}), "\n")
		if strings.Count(said, "N S=") != want || strings.Contains(said, "E S=") {
			t.Errorf("%q: want %d warnings and no error:\n%.2000s", messages, want, said)
		}
	}

	const rows = " FROM generate_series(1, 1100) g"
	const add = "raftable_add('permanent', 1, '60s')"
	for _, c := range []struct {
		text string
		want int
	}{
		{"SELECT " + add + ", " + add, 1},
		{"SELECT " + add + rows, 1},
		{"COPY (SELECT " + add + ") TO STDOUT", 1},
		{"SELECT raftable_add('permanent', 1), raftable_add('expiring', 1, '60s')", 0},
	} {
		notices(c.want, "query "+quote(c.text))
		notices(2*c.want, "query "+quote(c.text+"; SELECT 1; "+c.text))
		notices(2*c.want, `parse "" `+quote(c.text), `bind "" ""`, `execute ""`, `bind "" ""`, `execute ""`, "sync")
	}
	notices(1, `parse "" `+quote("SELECT "+add+rows), `bind "" ""`, `execute "" 1`, `execute "" 1`, "sync")

	for call, wrong := range map[string]string{
		"raftable_on_commit('k', g)":                  "integer",
		"raftable_cas('k', g, 'v')":                   "integer",
		"raftable_add('k', g * 1.5)":                  "numeric",
		"raftable_cas_all('{}', json_build_object())": "json",
	} {
		w.expect("SELECT "+call+rows, "(... "+wrong+" ...) does not exist")
	}

	w.expect("CREATE FUNCTION raftable(key varchar, value text) RETURNS void LANGUAGE sql AS ''; "+
		"CREATE FUNCTION raftable_add(varchar, bigint, interval) RETURNS int LANGUAGE sql AS 'SELECT 0'", "C CREATE")
	w.expect("SELECT "+add+" <= 1", `C="0A000"`)
}

// TestRevokedCatalog checks that statements for which the proxy runs queries of its own behave as usual, even if the
// user may not read the system catalogs.
func TestRevokedCatalog(t *testing.T) {
	t.Parallel()
	pg := pgtest.New(t, pgtest.Options{})
	_, addr := startProxy(t, Config{Upstream: pg.Addr(), Table: wiretest.NewTable()})
	w := dialWire(t, addr)
	w.expect("REVOKE SELECT ON ALL TABLES IN SCHEMA pg_catalog FROM PUBLIC; CREATE ROLE app; SET ROLE app", "C SET")
	w.expect("SELECT raftable('k', 'v'); PREPARE p AS SELECT raftable('k')", "C PREPARE")
	w.expect("DO 'BEGIN END'", "C DO")
	w.expect("EXECUTE p", `D "v"`)
	w.expect("BEGIN; DECLARE c CURSOR FOR SELECT 1; FETCH c; SELECT raftable(lower('K')); COMMIT", `D "v"`)
	w.expect("CREATE EXTENSION raftable", "C CREATE EXTENSION")
	w.expect("SELECT raftable_add('n', 1) <= 1", `C="0A000"`)

	_, other := startProxy(t, Config{Upstream: pg.Addr(), Table: wiretest.NewTable()})
	dialWire(t, other).expect("BEGIN; SELECT raftable_lock('a')", "Z T")
	w.expect("BEGIN; SELECT raftable_lock('a', 0)", `C="55P03"`)
}

// TestNamedLimitIsFast checks that a get with a timeout takes the fast path.
func TestNamedLimitIsFast(t *testing.T) {
	t.Parallel()
	pg := pgtest.New(t, pgtest.Options{})
	table := wiretest.NewTable()
	table.Put("k", "v")
	_, addr := startProxy(t, Config{Upstream: pg.Addr(), Table: table})
	w, admin := dialWire(t, addr), dialWire(t, pg.Addr())

	const last = "SELECT 1 AS marker"
	w.expect(last, "C SELECT")
	for _, limit := range []string{"timeout_ms => $2::int", "timeout_ms => $2"} {
		w.expect("SELECT raftable('k', "+strings.Replace(limit, "$2", "5000", 1)+")", `D "v"`)
		said := w.run(&script{lines: []string{
			`> parse "" "SELECT raftable($1, ` + limit + `)"`, `> bind "" "" k 5000`, `> execute ""`, "> sync", "> wait",
		}})
		if !strings.Contains(strings.Join(said, "\n"), `D "v"`) {
			t.Errorf("with the limit %s: got %q, want v", limit, said)
		}
		admin.expect("SELECT count(*) FROM pg_stat_activity WHERE query = '"+last+"'", `D "1"`)
	}
}
