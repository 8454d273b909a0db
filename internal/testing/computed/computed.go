// Package computed has typical statements whose keys only PostgreSQL can compute, and the data that they read.
package computed

import "fmt"

// Statement is a statement with at most one parameter.
type Statement struct {
	Name, SQL string
	Param     string // "" if it has none
	Grows     bool   // it needs the keys of all users
}

// Params returns the parameters of the statement in text format.
func (s Statement) Params() [][]byte {
	if s.Param == "" {
		return nil
	}
	return [][]byte{[]byte(s.Param)}
}

// Statements read the tables of Setup and the keys of Keys, in a session that has run Session.
var Statements = []Statement{
	{"flag of the user", "SELECT raftable('flag/' || current_user)", "", false},
	{"flag of the user, with a default",
		"SELECT coalesce(raftable('flag/' || current_user), raftable('flag/default')) = 'on'", "", false},
	{"setting of the session's tenant", "SELECT raftable('tenant/' || current_setting('app.tenant') || '/limit')::int",
		"", false},
	{"JDBC: key from a varchar", "SELECT raftable('user/' || $1::varchar || '/theme') AS theme", "5", false},
	{"ORM: key from a parameter", "SELECT raftable('user/' || $1 || '/theme') AS theme", "5", false},
	{"ORM: concat and a default", "SELECT coalesce(raftable(concat('user/', $1::int, '/theme')), 'light')", "5", false},
	{"joined key with a default", "SELECT coalesce(raftable('user/' || $1), 'light')", "5", false},
	{"hashed key with a default", "SELECT coalesce(raftable('user/' || md5($1)), 'light')", "5", false},
	{"key with SHA-256 and a default",
		"SELECT coalesce(raftable('user/' || encode(sha256(convert_to($1, 'UTF8')), 'base64')), 'light')", "5", false},
	{"format", "SELECT raftable(format('tenant/%s/limit', $1::int))::int", "7", false},
	{"key in lower case", "SELECT raftable(lower($1)) = 'on'", "MAINTENANCE", false},
	{"key from another key", "SELECT raftable('plan/' || raftable('tenant/7/plan') || '/seats')::int", "", false},
	{"key from a subquery", "SELECT raftable('user/' || (SELECT id FROM users WHERE name = $1) || '/theme')",
		"user5", false},
	{"row filter, as in row-level security",
		"SELECT count(*) FROM orders WHERE tenant = raftable('owner/' || current_user)::int", "", false},
	{"update", "UPDATE orders SET note = raftable('flag/' || current_user) WHERE id = $1", "5", false},
	{"key in a column", "SELECT raftable(k) FROM orders WHERE id = $1", "5", false},
	{"a page of users, each with a key of the large group",
		"SELECT u.*, raftable('user/' || u.id || '/theme') AS theme FROM users u ORDER BY u.id LIMIT 10", "", false},
	{"computed column", "SELECT id, raftable('price/' || item)::int * qty AS total FROM orders WHERE id = $1", "5", false},
	{"block list", "SELECT id FROM orders WHERE id <= 20 AND raftable('blocked/' || user_id) IS NULL ORDER BY id",
		"", false},
	{"prices of a tenant", "SELECT sum(raftable('tenant/' || $1::int || '/price/' || item)::int) FROM orders " +
		"WHERE tenant = $1::int", "7", false},
	{"report", "SELECT raftable('region/' || country), count(*) FROM orders WHERE tenant = 7 " +
		"GROUP BY raftable('region/' || country) ORDER BY 1", "", false},
	{"the join in the README",
		"SELECT o.id, r.value FROM orders o JOIN raftable() r ON r.key = 'price/' || o.item WHERE o.id = $1", "5", false},
	{"ORM: startswith", "SELECT r.key, r.value FROM raftable() r WHERE r.key LIKE $1 || '%'", "tenant/7/", false},
	{"list by a constant prefix", "SELECT * FROM raftable() WHERE key LIKE 'price/%'", "", false},
	{"first page of the list", "SELECT * FROM raftable() LIMIT 10", "", false},
	{"PREPARE with the key as its parameter", "EXECUTE by_key('user/5/theme')", "", false},
	{"number of keys", "SELECT count(*) FROM raftable()", "", true},
	{"condition on a key of the large group",
		"SELECT id FROM users WHERE id <= 10 AND raftable('user/' || id || '/theme') LIKE 'dark%' ORDER BY id", "", true},
	{"join on a column", "SELECT u.id, r.value FROM users u LEFT JOIN raftable() r ON r.key = u.theme_key WHERE u.id = $1",
		"5", true},
}

// Setup creates the tables.
//
//nolint:lll // raw string
const Setup = `CREATE TABLE users (id int PRIMARY KEY, name text UNIQUE, tenant int, theme_key text);
CREATE TABLE orders (id int PRIMARY KEY, tenant int, user_id int, item text, qty int, country text, k text, note text);
INSERT INTO users SELECT g, 'user' || g, g % 10 + 1, 'user/' || g || '/theme' FROM generate_series(1, 1000) g;
INSERT INTO orders SELECT g, g % 10 + 1, g % 10 + 1, g % 40 + 1, g % 3 + 1, 'c' || g % 10, 'price/' || g % 40 + 1 FROM generate_series(1, 1000) g;
CREATE INDEX ON orders (tenant);
ANALYZE users, orders;`

// Session prepares a session.
const Session = `SET app.tenant = '7'; PREPARE by_key (text) AS SELECT raftable($1)`

// Keys returns 90 keys, and one more with a value of 100 bytes for each user.
func Keys(users int) map[string]string {
	keys := map[string]string{
		"flag/postgres":  "on",
		"flag/default":   "off",
		"owner/postgres": "7",
		"plan/p7/seats":  "50",
		"maintenance":    "off",
	}

	for _, group := range []struct {
		key, value string
		count      int
	}{
		{"price/%d", "%d", 40}, {"tenant/%d/plan", "p%d", 10}, {"tenant/%d/limit", "%d", 10}, {"tenant/7/price/%d", "%d", 10},
		{"region/c%d", "r%d", 10}, {"blocked/%d", "%d", 5}, {"user/%d/theme", "dark%096d", users},
	} {
		for i := 1; i <= group.count; i++ {
			keys[fmt.Sprintf(group.key, i)] = fmt.Sprintf(group.value, i)
		}
	}
	return keys
}
