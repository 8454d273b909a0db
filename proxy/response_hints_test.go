package proxy

import (
	"strings"
	"testing"

	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/testing/wiretest"
)

// TestHints checks that common mistakes get a hint that leads to the fix.
func TestHints(t *testing.T) {
	t.Parallel()
	table := wiretest.NewTable()
	holdBusyLock(t, table)
	_, addr := startProxy(t, Config{Upstream: pgtest.New(t, pgtest.Options{}).Addr(), Table: table})
	w := dialWire(t, addr)

	for sql, want := range map[string]string{
		"SELECT raftable('k', 'v', ttl => '5 min')":              "Call raftable_expiring(key, value, ttl)",
		"SELECT raftable('k', 'v', ttl => 300), raftable('k')":   "Call raftable_expiring(key, value, ttl)",
		"SELECT raftable('" + strings.Repeat("k", 65) + "', '')": "A raftable key or lock name has at most 64 characters",
		"SELECT raftable('flag', true)":                          "add explicit type casts",
		"SELECT raftable_expiring('k', 'v', 60)":                 "add explicit type casts",
		"SELECT raftable_add('n', 1)::int":                       "Write CAST(raftable_add(...) AS text)",
		"SELECT raftable_add('n', 1)::text || 'x'":               "Run SELECT raftable_add(...) by itself",
		"SELECT 1 WHERE raftable_add('n', 1)::int > 0":           "Run SELECT raftable_add(...) by itself",
		"SELECT 1 WHERE 1 = (SELECT raftable_add('n', 1)::int)":  "Run SELECT raftable_add(...) by itself",
		"BEGIN; SELECT raftable_lock('busy', 0)":                 "raise raftable.timeout",
	} {
		w.expect(sql, want)
		w.expect("ROLLBACK", "Z I")
	}

	// The hint does not hide an application's own function.
	w.expect("CREATE FUNCTION raftable(k text, v text, ttl interval) RETURNS text LANGUAGE sql AS 'SELECT $2'", "C CREATE")
	w.expect("SELECT raftable('k', 'own', ttl => '5 min')", `D "own"`)
}
