package proxy

import (
	"slices"
	"strings"
	"testing"

	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/testing/wiretest"
)

// smallTable is a table that reports a size at which the proxy normally sends all keys.
type smallTable struct{ *wiretest.Table }

func (smallTable) Bytes() int { return 1 }

// TestTextOfCopy checks which values are in the text of a COPY. The planner needs the value of a named key as a
// constant. Other values must only be there if the user may not call set_config.
func TestTextOfCopy(t *testing.T) {
	t.Parallel()
	pg, table := pgtest.New(t, pgtest.Options{}), wiretest.NewTable()
	table.Fill(map[string]string{"p/a": "first", "p/b": "second", "q": "third"}, nil)
	_, addr := startProxy(t, Config{Upstream: pg.Addr(), Table: smallTable{table}})
	w := dialWire(t, addr)
	w.succeed(query("CREATE ROLE limited; REVOKE EXECUTE ON FUNCTION set_config FROM PUBLIC"))

	const valuesInText = "concat_ws(' ', substring(current_query(), 'f[i]rst'), " +
		"substring(current_query(), 's[e]cond'), substring(current_query(), 'th[i]rd'))"
	for _, c := range []struct{ role, from, want string }{
		{"NONE", "raftable() LIMIT 1", ""},
		{"NONE", "(VALUES ('a')) v (k) WHERE raftable('p/' || k) <> ''", ""},
		{"NONE", "(VALUES ('a')) v (k) WHERE raftable('p/a') <> k", "first"},
		{"NONE", "(VALUES ('a')) v (k) WHERE raftable('p/' || 'a') <> k", "first"},
		{"NONE", "lower(raftable('p/' || 'a'))", "first"},
		{"limited", "(VALUES ('a')) v (k) WHERE raftable('p/' || k) <> ''", "first second third"},
	} {
		w.succeed(query("SET ROLE " + c.role))
		w.expect("COPY (SELECT "+valuesInText+" FROM "+c.from+") TO STDOUT", `d "`+c.want+`\n"`)
	}
}

// TestSettingsOfPortal checks that the portal of an EXECUTE has its rows even if no first Execute starts it.
func TestSettingsOfPortal(t *testing.T) {
	t.Parallel()
	pg, table := pgtest.New(t, pgtest.Options{}), wiretest.NewTable()
	table.Fill(map[string]string{"a": "first"}, nil)
	_, addr := startProxy(t, Config{Upstream: pg.Addr(), Table: table})
	w := dialWire(t, addr)
	w.succeed(query("PREPARE s AS SELECT value FROM raftable() ORDER BY length(key)"))
	bind := slices.Concat(rawMessage('P', "\x00EXECUTE s\x00\x00\x00"), bindTo("p", ""), syncMessage)
	execute := slices.Concat(executeOf("p"), syncMessage)

	w.succeed(query("BEGIN"))
	w.succeed(bind)
	w.expect("FETCH ALL FROM p", "first")

	w.succeed(query("ROLLBACK; BEGIN"))
	w.succeed(bind)
	table.Put("a", "second")
	w.expect("EXECUTE s", "second") // it replaces the setting
	w.expect("SAVEPOINT a; SELECT 1 / 0", "22012")
	w.request(execute)
	w.succeed(query("ROLLBACK TO a"))
	if said := strings.Join(w.request(execute), " "); !strings.Contains(said, "first") {
		t.Errorf("the repeated Execute returns %s, want the value at its Bind", said)
	}
}
