package oracle

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
)

// grammar generates statements with calls in random places. Their results do not depend on the query plan: no error
// occurs only for some rows, every LIMIT has an ORDER BY on all columns, and no statement reads a key that a generated
// set writes.
type grammar struct {
	r        *rand.Rand
	params   []string // values of the parameters
	texts    []string // the text columns that are in scope
	ints     []string
	number   int  // number of the last alias
	noParams bool // the statement cannot have parameters
	prepared bool // the statement is for PREPARE, where raftable_changes() accepts no parameters
	// positional forbids named arguments. It is needed for GROUP BY, where PostgreSQL distinguishes raftable(k) from
	// raftable(key => k), and the proxy does not.
	positional bool
}

// grammarSetup creates the tables that the statements use.
//
//nolint:lll // raw string
const grammarSetup = `
CREATE TABLE t (id int PRIMARY KEY, k text, name varchar(20), flag text, n int);
INSERT INTO t VALUES (1, 'a', 'Ann', 'on', 10), (2, 'b', 'Bob', 'off', 20), (3, NULL, 'Cid', 'on', NULL), (4, 'it''s', 'Dan', NULL, 40), (5, 'ключ', 'e', 'a', 0);
CREATE TABLE u (id int, key text, raftable text);
INSERT INTO u VALUES (1, 'a', 'b'), (2, 'f', 'ключ'), (2, '', NULL), (7, 'on', 'x');
CREATE TABLE w (id int, v text);
INSERT INTO w VALUES (1, 'a'), (2, NULL);
CREATE FUNCTION keys(t) RETURNS SETOF text LANGUAGE sql AS 'VALUES ($1.k), ($1.flag)';
CREATE FUNCTION either(text, text) RETURNS SETOF text LANGUAGE sql AS 'VALUES ($1), ($2)';
CREATE OPERATOR ### (LEFTARG = text, RIGHTARG = text, FUNCTION = either);
`

var grammarTable = map[string]string{
	"a": "b", "b": "", "f": "on", "on": "a", "it's": `q"\'` + "\n", "ключ": "значение 😀", "n": "3", "": "empty",
	"big": strings.Repeat("ж", 300),
	"p/":  "p/", "p/a": "on", "p/b": "a", "p/1": "b", "p/2": "f", "p/on": "n", "p/a/a": "deep", "p/aa": "a",
	"p/postgres": "a", "p/POSTGRES": "b", "postgres": "on",
	"p/0.00001": "a", "p/10": "b", "p/1.5": "f", "[1, 2]": "on", strings.Repeat("x", 63): "n",
}

func (g *grammar) pick(list ...string) string { return list[g.r.IntN(len(list))] }

// oneIn returns true once in n calls on average.
func (g *grammar) oneIn(n int) bool { return g.r.IntN(n) == 0 }

func (g *grammar) alias() string {
	g.number++
	return fmt.Sprintf("x%d", g.number)
}

// constant returns a random string constant, in one of SQL's many notations.
func (g *grammar) constant() string {
	return g.pick(`'a'`, `'b'`, `'f'`, `'on'`, `'it''s'`, `E'it\'s'`, `'ключ'`, `E'\u043a\u043b\u044e\u0447'`, `'n'`, `''`,
		`'big'`, `'nobody'`, `$$a$$`, `$q$it's$q$`,
		`U&'\0061'`, `'a'::text`, `CAST('b' AS varchar)`, `text 'f'`, `('a')`, `'a'::char(3)`, `'raftable(1)'`, `'$1'`)
}

func (g *grammar) param(value string) string {
	if g.noParams {
		return literal(value)
	}
	if len(g.params) > 0 && g.oneIn(3) {
		return fmt.Sprintf("$%d", 1+g.r.IntN(len(g.params)))
	}
	g.params = append(g.params, value)
	return fmt.Sprintf("$%d", len(g.params))
}

func (g *grammar) key(depth int) string {
	switch {
	case g.oneIn(12):
		return g.param(g.pick("a", "b", "f", "it's", "ключ", "nobody"))
	case g.oneIn(4):
		return g.computed()
	case len(g.texts) > 0 && g.oneIn(3):
		return g.pick(g.texts...)
	case depth > 0 && g.oneIn(3):
		return g.text(depth - 1)
	case g.oneIn(60):
		return g.int(0)
	case g.oneIn(25):
		return g.pick("NULL", "NULL::text", "current_setting('cluster_name')", "'' || 'a'")
	}
	return g.constant()
}

// computed returns an expression that builds a key by concatenation. The proxy may be able to derive a key prefix from
// it.
func (g *grammar) computed() string {
	term := func() string {
		switch {
		case len(g.texts) > 0 && g.oneIn(3):
			return g.pick(g.texts...)
		case g.oneIn(5):
			return g.param(g.pick("a", "p/", "")) + g.pick("", "::text")
		case g.oneIn(4):
			return g.pick("current_user", "upper(session_user)", "lower('A')",
				"current_setting('app.none', true)", "raftable('a')")
		case g.oneIn(4):
			return g.pick("1e-05", "1E+1", "01.5", "1.", "02", "'02'::int", "1.5::int") + g.pick("::text", "::varchar")
		}
		return g.pick("'p/'", "'a'", "'b'", "''", "'/'")
	}

	first, second := g.pick("'p/'", "'p/'", "'p/'::text", "''", ""), term()
	if first == "" {
		first = term()
	}

	switch g.r.IntN(6) {
	case 0:
		return "concat(" + first + ", " + second + ")"
	case 1:
		return "format('%s%s" + g.pick("", "/a", "%%") + "', " + first + ", " + second + ")"
	case 2:
		return first + " || " + second + " || " + term()
	case 3:
		return first + " || " + g.int(0)
	}
	return first + " || " + second
}

func (g *grammar) name() string {
	return g.pick("raftable", "raftable", "raftable", "raftable", "RAFTABLE", `"raftable"`, "public.raftable",
		"Public . raftable ", "raftable ", "raftable/* ( é */")
}

// function returns a random spelling of the function name that consists of "raftable" and the given suffix, such as
// "_cas".
func (g *grammar) function(end string) string {
	return g.pick("raftable"+end, "raftable"+end, "RAFTABLE"+strings.ToUpper(end), "public.raftable"+end+" ",
		`"raftable`+end+`"`)
}

// changes returns a call of raftable_changes().
func (g *grammar) changes() string {
	if !g.prepared && g.oneIn(6) {
		return g.function("_changes") + "(prefix => " + g.param(g.pick("a", "b", "", "ключ")) + ")"
	}
	return g.function("_changes") + g.pick("()", "()", "(NULL, 'a')", "(0)", "(since => 0, prefix => '')",
		"(NULL, NULL, 0)", "('0'::bigint, 'x'::text)", "(prefix => 'b', timeout_ms => 1)")
}

func (g *grammar) get(depth int) string {
	named := g.pick("", "", "", "", "", "", "", "key => ", "key := ", "\"key\" =>")
	if g.positional {
		named = ""
	}
	return g.name() + "(" + named + g.key(depth) + ")"
}

func (g *grammar) text(depth int) string {
	if depth <= 0 {
		switch {
		case len(g.texts) > 0 && g.oneIn(3):
			return g.pick(g.texts...)
		case g.oneIn(3):
			return g.constant()
		case g.oneIn(20):
			return g.param("a") + g.pick("", "::text", "::varchar")
		}
		return g.get(0)
	}

	d := depth - 1
	switch g.r.IntN(14) {
	case 0:
		return g.text(d) + " || " + g.text(d)
	case 1:
		return "coalesce(" + g.text(d) + ", " + g.text(d) + ")"
	case 2:
		return g.pick("upper", "lower", "btrim", "md5", "reverse") + "(" + g.text(d) + ")"
	case 3:
		return "CASE WHEN " + g.bool(d) + " THEN " + g.text(d) + " ELSE " + g.text(d) + " END"
	case 4:
		return "(SELECT " + g.pick("max", "min") + "(" + g.inner(func() string { return g.text(d) }) + ")"
	case 5:
		if g.oneIn(2) {
			return "(SELECT max(value) FROM raftable() WHERE key " + g.pick("= ", "LIKE ", "LIKE 'p/' || ") +
				g.computed() + g.pick("", "", " || '%'") + ")"
		}
		return "(SELECT value FROM raftable() WHERE key = " + g.text(d) + ")"
	case 6:
		return "(ARRAY[" + g.text(d) + ", " + g.text(d) + "])[" + g.pick("1", "2", "3") + "]"
	case 7:
		return "(" + g.text(d) + ")" + g.pick("::text", "::varchar", "::varchar(5)", ` COLLATE "C"`, "::text::varchar")
	case 8:
		return "left(" + g.text(d) + ", " + g.int(d) + ")"
	case 9:
		return "(SELECT " + g.text(d) + ")"
	case 10:
		return "nullif(" + g.text(d) + ", " + g.text(d) + ")"
	}
	return g.get(depth)
}

// inner returns the end of a subquery, in the form "<expr>) FROM <source>", sometimes with a WHERE clause. The what
// function generates the expression, which may also refer to outer columns.
func (g *grammar) inner(what func() string) string {
	texts, ints := g.texts, g.ints
	from := g.source(0)
	s := what()
	if g.oneIn(2) {
		from += " WHERE " + g.bool(0)
	}
	g.texts, g.ints = texts, ints
	return s + ") FROM " + from
}

func (g *grammar) int(depth int) string {
	if depth <= 0 {
		if len(g.ints) > 0 && g.oneIn(2) {
			return g.pick(g.ints...)
		}
		return g.pick("0", "1", "2", "7")
	}

	switch g.r.IntN(6) {
	case 0:
		return "length(" + g.text(depth-1) + ")"
	case 1:
		return "(SELECT count(*)::int FROM " + g.pick("raftable()", "raftable()", g.changes()) + ")"
	case 2:
		return g.int(depth-1) + g.pick(" + ", " * ", " - ") + g.int(depth-1)
	case 3:
		return "raftable('n')::int"
	case 4:
		return "CASE WHEN " + g.bool(depth-1) + " THEN " + g.int(depth-1) + " ELSE " + g.int(depth-1) + " END"
	}
	return g.int(0)
}

func (g *grammar) bool(depth int) string {
	d := depth - 1
	switch g.r.IntN(13) {
	case 0:
		return g.text(d) + g.pick(" = ", " <> ", " < ", " >= ", " IS DISTINCT FROM ") + g.text(d)
	case 1:
		return g.text(d) + g.pick(" IS NULL", " IS NOT NULL")
	case 2:
		return g.text(d) + g.pick(" LIKE '%a%'", " ~ 'n'", " NOT LIKE 'x_'")
	case 3:
		return g.text(d) + g.pick(" IN (", " NOT IN (") + g.text(d) + ", " + g.text(d) + ")"
	case 4:
		return g.text(d) + " = ANY (ARRAY[" + g.text(d) + ", 'b'])"
	case 5:
		return g.int(depth) + g.pick(" < ", " = ", " >= ") + g.int(d)
	case 6:
		if depth > 0 {
			return g.pick("", "NOT ") + "EXISTS (SELECT length(" + g.inner(func() string { return g.text(d) }) + ")"
		}
	case 7:
		if depth > 0 {
			return "(" + g.bool(d) + g.pick(" AND ", " OR ") + g.bool(d) + ")"
		}
	case 8:
		if depth > 0 {
			return "NOT (" + g.bool(d) + ")"
		}
	case 9:
		return g.text(d) + " IN (SELECT " + g.pick("key", "value") + " FROM raftable())"
	case 10:
		// Generate "A AND B", where A is always false and B fails if it is evaluated. A must be cheaper than a raftable
		// call, or the planner might evaluate B first. So A uses only plain id columns.
		cheap := slices.DeleteFunc(slices.Clone(g.ints), func(c string) bool {
			return c != "id" && !strings.HasSuffix(c, ".id")
		})
		if len(cheap) > 0 {
			fails := g.pick("raftable('f')::int = 1", "1 / (raftable('n')::int - raftable('n')::int) = 1",
				"raftable('a')::date IS NULL", "(raftable('f') = 'off' OR raftable('f')::int IN (1, 2))")
			return "(coalesce(" + g.pick(cheap...) + ", 0) > 1000 AND " + fails + ")"
		}
	case 11, 12:
		if len(g.texts) > 0 {
			return g.pick(g.texts...) + g.restriction()
		}
	}
	return g.text(0) + " = " + g.text(0)
}

// restriction returns an operator and its operands, to be appended to a column, such as " LIKE 'a%'". On the key column
// of raftable(), such a condition may let the proxy send fewer rows to PostgreSQL.
func (g *grammar) restriction() string {
	key := func() string { return g.pick(g.constant(), g.constant(), g.param(g.pick("a", "b", "on", "ключ"))) }
	switch g.r.IntN(6) {
	case 0:
		return g.pick("", "::text", "::varchar", "::varchar(1)") + g.pick(" LIKE ", " ^@ ") +
			g.pick("'a%'", "'b%'", "'%'", "'a'", "'_n'", `'\b%'`, "'к%'", key())
	case 1:
		return g.pick(" IN (", " NOT IN (") + key() + ", " + key() + ")"
	case 2:
		return g.pick(" BETWEEN ", " NOT BETWEEN ") + key() + " AND " + key()
	case 3:
		return g.pick(" = ", " LIKE ") +
			"ANY (" + g.pick("'{a,b}'", `'{"it''s",on,NULL}'`, "ARRAY["+key()+", 'b%']::text[]") + ")"
	case 4:
		return g.pick(" < ", " <= ", " > ", " >= ") + key()
	}
	return " = " + key()
}

// rareKeys returns the steps of a case with an unusual key expression: one that returns several rows, depends on an
// earlier statement, has a side effect, or has a type other than text.
func (g *grammar) rareKeys() []string {
	g.texts, g.ints = []string{"t.k", "t.flag"}, []string{"t.id"}
	switch g.r.IntN(4) {
	case 0:
		rows := g.pick("t.keys", "(t).keys", "(ARRAY[t.k, 'a']).unnest", "(t.k ### 'on')", "keys(t)")
		return []string{
			"SELECT id, raftable(" + g.pick("", "'p/' || ") + rows + ")" + g.pick("", "", "::varchar") + " FROM t",
		}
	case 1:
		g.noParams = true
		set := "SET LOCAL app.part = " + g.pick("'a'", "'on'", "'ключ'")
		get := "SELECT raftable(" + g.pick("", "'p/' || ") +
			g.pick("current_setting('app.part')", "lower(current_setting('app.part'))", "current_user") + ") || ''"
		if g.oneIn(2) {
			return []string{set + "; " + get}
		}
		return []string{"BEGIN", set, get, "COMMIT"}
	case 2:
		return []string{"CREATE TEMP SEQUENCE s", "SET plan_cache_mode = " + g.pick("auto", "force_generic_plan"),
			"SELECT raftable('p/' || max(nextval('s')))" + g.pick("", " FROM t"), "SELECT currval('s')"}
	}
	return []string{
		"SELECT id, r.key FROM t JOIN raftable() r ON r.key " + g.pick(
			"= ANY (ARRAY['a'::text || ARRAY[t.flag]])", "= ANY (ARRAY['[1]' || to_jsonb(t.id)]::text[])",
			"= ANY (ARRAY["+g.computed()+", 'b'])",
			"IN ('"+strings.Repeat("x", 64)+"', current_user)", "IN ("+g.computed()+", session_user)"),
	}
}

// source returns an item of a FROM clause, and brings its columns into scope for later expressions.
func (g *grammar) source(depth int) string {
	a := g.alias()
	see := func(texts, ints []string) {
		for _, c := range texts {
			g.texts = append(g.texts, a+"."+c)
		}
		for _, c := range ints {
			g.ints = append(g.ints, a+"."+c)
		}
	}

	switch g.r.IntN(14) {
	case 0, 1, 2:
		see([]string{"k", "name", "flag"}, []string{"id", "n"})
		return "t " + a
	case 3:
		see([]string{"key", "raftable"}, []string{"id"})
		return "u AS " + a
	case 4, 5:
		see([]string{"key", "value"}, nil)
		return g.name() + "() " + a
	case 6:
		see([]string{"c", "d"}, nil)
		return "raftable() AS " + a + " (c, d)"
	case 7:
		// The column alias list may be shorter than the list of columns.
		see([]string{"c", "value"}, nil)
		return g.pick("raftable()", "ROWS FROM (raftable())") + " AS " + a + " (c)"
	case 8:
		s := g.get(depth) + " AS " + a + " (c)"
		see([]string{"c"}, nil)
		return s
	case 9:
		s := "LATERAL (SELECT " + g.text(depth) + " AS c, " + g.int(depth) + " AS i) " + a
		see([]string{"c"}, []string{"i"})
		return s
	case 10:
		s := "(VALUES (" + g.text(depth) + ", 1), (" + g.text(depth) + ", 2)) AS " + a + " (c, i)"
		see([]string{"c"}, []string{"i"})
		return s
	case 11:
		see([]string{"key", "value"}, []string{"ordinality::int"})
		return "raftable() WITH ORDINALITY " + a
	case 12:
		see([]string{"key", "value"}, []string{"revision::int", "token::int"})
		return g.changes() + " " + a
	}
	see([]string{"key", "value"}, []string{"g"})
	return "ROWS FROM (raftable(), generate_series(1, 3)) AS " + a + " (key, value, g)"
}

// from returns a random FROM clause, or sometimes "".
func (g *grammar) from(depth int) string {
	if g.oneIn(5) {
		return ""
	}
	s := " FROM " + g.source(depth)
	if g.oneIn(3) {
		if next := g.source(depth); g.oneIn(2) {
			s += ", " + next
		} else {
			s += g.pick(" JOIN ", " LEFT JOIN ") + next + " ON " + g.bool(depth)
		}
	}
	return s
}

func (g *grammar) column(depth int) string {
	var s string
	switch g.r.IntN(6) {
	case 0:
		s = g.int(depth)
	case 1:
		s = g.bool(depth)
	case 2, 3:
		s = g.get(depth)
	default:
		s = g.text(depth)
	}
	return s + g.pick("", "", "", "", " AS c", ` AS "C é"`, " AS raftable")
}

// query returns a SELECT. ordered reports whether its rows have a fixed order.
func (g *grammar) query(depth int) (text string, ordered bool) {
	texts, ints := g.texts, g.ints
	defer func() { g.texts, g.ints = texts, ints }()
	g.texts, g.ints = nil, nil
	if depth > 0 && g.oneIn(4) {
		return g.shape(depth - 1)
	}
	if g.oneIn(8) {
		return g.keysOnly()
	}

	var with string
	if depth > 0 && g.oneIn(5) {
		with = "WITH q AS " + g.pick("", "MATERIALIZED ", "NOT MATERIALIZED ") + "(SELECT " + g.text(depth-1) + " AS c" + ") "
	}
	if depth > 0 && g.oneIn(6) {
		text, ordered = g.union(depth)
		return with + text, ordered
	}

	from := g.from(depth)
	if with != "" && from != "" {
		from += ", q"
		g.texts = append(g.texts, "q.c")
	}
	if g.oneIn(5) && from != "" {
		text, ordered = g.grouped(depth, from)
		return with + text, ordered
	}

	n := 1 + g.r.IntN(3)
	var columns []string
	for range n {
		columns = append(columns, g.column(depth))
	}
	text = with + "SELECT " + g.pick("", "", "", "", "DISTINCT ") + strings.Join(columns, ", ") + from
	if g.oneIn(2) {
		text += " WHERE " + g.bool(depth)
	}
	order, ordered := g.order(n)
	return text + order, ordered
}

func (g *grammar) union(depth int) (text string, ordered bool) {
	var parts []string
	for range 2 + g.r.IntN(2) {
		g.texts, g.ints = nil, nil
		from := g.from(depth - 1)
		part := "SELECT " + g.text(depth-1) + ", " + g.int(depth-1) + from
		if g.oneIn(3) {
			part += " WHERE " + g.bool(depth-1)
		}
		parts = append(parts, part)
	}
	order, ordered := g.order(2)
	return strings.Join(parts, g.pick(" UNION ", " UNION ALL ", " EXCEPT ", " INTERSECT ")) + order, ordered
}

func (g *grammar) grouped(depth int, from string) (text string, ordered bool) {
	by := g.text(depth - 1)
	text = "SELECT " + by + ", count(*), max(" + g.text(depth-1) + ")"
	if g.oneIn(2) {
		text += " FILTER (WHERE " + g.bool(0) + ")"
	}
	text += from
	if g.oneIn(3) {
		text += " WHERE " + g.bool(depth-1)
	}

	text += " GROUP BY " + g.pick(by, by, "1")
	if g.oneIn(3) {
		text += " HAVING length(max(" + g.text(0) + ")) >= " + g.pick("1", "raftable('n')::int")
	}

	order, ordered := g.order(3)
	return text + order, ordered
}

func (g *grammar) order(n int) (text string, ordered bool) {
	if g.oneIn(3) {
		return "", false
	}
	var by []string
	for i := range n {
		by = append(by, fmt.Sprint(i+1, g.pick("", " DESC", " NULLS FIRST")))
	}
	return " ORDER BY " + strings.Join(by, ", ") +
		g.pick("", "", "", " LIMIT 3", " LIMIT raftable('n')::int", " OFFSET 1", " FETCH FIRST 2 ROWS ONLY"), true
}

// set returns a call that sets a key that no generated statement reads. If columns is true, its arguments may use the
// columns of the table t. The arguments never contain a get, whose result could depend on the sets for earlier rows.
func (g *grammar) set(columns bool) string {
	key := "'h/1'"
	value := g.constant()
	if columns {
		key = "'h/' || id"
		value = g.pick(g.constant(), g.pick(g.texts...), g.pick(g.texts...)+" || 'x'",
			"upper("+g.pick(g.texts...)+")", "NULL", "id::text")
	}

	if columns && g.oneIn(5) {
		return g.arms(func() string { return g.setCall(key, value) })
	}
	return g.setCall(key, value)
}

// setCall returns a call that sets the key to the value, in a random one of the forms of raftable() and
// raftable_expiring().
func (g *grammar) setCall(key, value string) string {
	switch g.r.IntN(7) {
	case 5:
		return g.function("_expiring") + "(" + key + ", " + value + ", " + g.ttl() + g.pick("", ", 1000") + ")"
	case 6:
		return g.function("_expiring") + "(ttl => " + g.ttl() + ", key => " + key + ", value => " + value + ")"
	case 0:
		return g.name() + "(value => " + value + ", key => " + key + ")"
	case 1:
		return g.name() + "(" + key + ", " + value + ", 1000)"
	}
	return g.name() + "(" + key + ", " + value + ")"
}

// arms returns a CASE over the rows of t with a call in each arm. The last arm may be another CASE.
func (g *grammar) arms(call func() string) string {
	s := "CASE"
	for range 1 + g.r.IntN(2) {
		s += " WHEN " + g.pick("id = 1", "id % 2 = 0", "id > 3", "flag = raftable('f')") + " THEN " + call()
	}

	if g.oneIn(4) {
		return s + " ELSE " + g.arms(call) + " END"
	}
	return s + g.pick("", " ELSE NULL", " ELSE "+call(), " ELSE "+call()) + " END"
}

// ttl returns a valid TTL expression. The proxy can parse some of them itself, and must let PostgreSQL evaluate the
// others.
func (g *grammar) ttl() string {
	return g.pick("'10s'", "'1 day'", "interval '5 min'", "'1 month'", "2 * interval '1 min'")
}

// conditional returns a call of raftable_cas, raftable_cas_all, raftable_add or raftable_lease, on keys that no get
// reads. If columns is true, its arguments may use the columns of t.
func (g *grammar) conditional(columns bool) string {
	end := "1'"
	text := g.constant
	if columns {
		end = g.pick("1'", "' || id", "' || id")
		text = func() string {
			return g.pick(g.constant(), g.pick(g.texts...), "upper("+g.pick(g.texts...)+")", "NULL")
		}
	}
	object := func() string {
		return g.pick("'{}'", `'{"c/1": null}'`, `'{"c/1": "x", "c/2": ""}'::jsonb`,
			"jsonb_build_object('c/"+end+", ("+text()+")::text)")
	}

	form := g.pickForms(end, text, object)
	if columns && g.oneIn(3) {
		conversion := g.pick("", "", "::text", " IS NULL")
		return g.arms(func() string { return form() + conversion })
	}

	switch g.r.IntN(8) {
	case 0:
		return form() + "::text"
	case 1:
		return form() + g.pick(" IS NULL", " IS NOT NULL") + g.pick("", " AS held")
	}
	return form() + g.pick("", "", " AS c")
}

// pickForms chooses one of raftable_cas, raftable_cas_all, raftable_add and raftable_lease, and returns a function that
// generates calls to it with random arguments. The end parameter is SQL that completes the key after its opening quote
// and prefix: with "1'", a key is 'c/1'. The text and object functions generate text and JSON arguments.
func (g *grammar) pickForms(end string, text, object func() string) func() string {
	cas := func() string {
		ttl := g.pick("", "", ", "+g.ttl(), ", ttl => "+g.ttl())
		if g.oneIn(4) {
			return g.function("_cas") + "(value => " + text() + ", key => 'c/" + end + ", expected => " + text() +
				g.pick("", ", ttl => "+g.ttl()) + ")"
		}
		return g.function("_cas") + "('c/" + end + ", " + g.pick("NULL", text()) + ", " + text() + ttl + ")"
	}
	casAll := func() string {
		if g.oneIn(2) {
			return g.function("_cas_all") + "(changes => " + object() + ", expected => " + object() + ")"
		}
		return g.function("_cas_all") + "(" + object() + ", " + object() + g.pick("", ", 1000") + ")"
	}
	add := func() string {
		if g.oneIn(2) {
			return g.function("_add") + "(n => -coalesce(length(" + text() + "), 1), key => 'n/" + end +
				g.pick("", ", ttl => interval '1 min'") + ")"
		}
		return g.function("_add") + "('n/" + end + ", " + g.pick("1", "-7", "'3'", "-5000000000", "2::smallint") +
			g.pick("", "", ", '10s'", ", NULL, 1000") + ")"
	}
	lease := func() string {
		if g.oneIn(2) {
			return g.function("_lease") + "('l/" + end + ", " + text() + ", token => " +
				g.pick("1", "2", "'3'", "4::bigint", "5::smallint") + ")"
		}
		return g.function("_lease") + "('l/" + end + ", coalesce(" + text() + ", '')" +
			g.pick("", ", '10s'", ", interval '1 min', NULL", ", NULL, NULL") + ")"
	}

	functions := []func() string{cas, cas, casAll, add, lease}
	return functions[g.r.IntN(len(functions))]
}

// lock returns a statement that acquires a lock.
func (g *grammar) lock() string {
	if g.oneIn(3) {
		return "SELECT " + g.function("_try_lock") + g.pick("('m')", "(name => 'm')::text", "('m') IS NOT NULL AS locked",
			"('m/' || id) FROM t ORDER BY id", "('m') FROM t WHERE false")
	}
	return "SELECT " + g.function("_lock") + g.pick("('m')", "('m', 1000)", "(timeout_ms => 0, name => 'm')::text",
		"('m') IS NOT NULL AS locked", "('m/' || id) FROM t ORDER BY id", "('m') FROM t WHERE false")
}

// where returns a WHERE clause for table t, or "". Its calls read only keys that no generated set writes.
func (g *grammar) where() string {
	return g.pick("", "", " WHERE flag = raftable('f')", " WHERE raftable(k) IS NOT NULL",
		" WHERE id <= raftable('n')::int",
		" WHERE k IN (raftable('f'), 'a', raftable('nobody'))", " WHERE EXISTS (SELECT FROM raftable() WHERE key = k)",
		" WHERE false")
}

// selectWithSets returns a query with sets among its columns.
func (g *grammar) selectWithSets() string {
	g.texts, g.ints = []string{"k", "name", "flag"}, []string{"id", "n"}
	columns := []string{g.pick(g.set(true), g.conditional(true))}
	for range g.r.IntN(3) {
		columns = append(columns, g.pick("id", "k", "raftable(k)", "1 AS one", "n", "raftable('a')",
			g.set(true), g.conditional(true)))
	}
	g.r.Shuffle(len(columns), func(i, j int) { columns[i], columns[j] = columns[j], columns[i] })
	return "SELECT " + strings.Join(columns, ", ") + " FROM t" + g.where() + " ORDER BY id" + g.pick("", "", " LIMIT 2")
}

// write returns a statement that changes a table.
func (g *grammar) write() string {
	if g.oneIn(4) {
		g.texts, g.ints = []string{"k", "name", "flag"}, []string{"id", "n"}
		set := g.pick(g.set(true), g.conditional(true))
		return g.pick("UPDATE t SET flag = raftable('f')", "DELETE FROM t") + g.where() + " RETURNING " +
			g.pick(set, "id, "+set, set+", raftable('a'), flag")
	}

	g.texts, g.ints = nil, nil
	returning := func(columns ...string) string {
		g.texts, g.ints = columns, []string{"id"}
		switch g.r.IntN(4) {
		case 0:
			return " RETURNING *"
		case 1:
			return " RETURNING id, " + g.column(1)
		case 2:
			return " RETURNING " + g.get(1)
		}
		return ""
	}

	switch g.r.IntN(5) {
	case 0:
		return "INSERT INTO w VALUES (" + g.int(1) + ", " + g.text(1) + ")" + returning("v")
	case 1:
		return "INSERT INTO w (v, id) SELECT key, row_number() OVER (ORDER BY key) FROM raftable() r WHERE " +
			g.bool(1) + returning("v")
	case 2:
		g.texts, g.ints = []string{"k", "name", "flag"}, []string{"id", "n"}
		s := "UPDATE t SET flag = " + g.text(2)
		if g.oneIn(2) {
			s += " WHERE " + g.bool(1)
		}
		return s + returning("k", "flag")
	case 3:
		g.texts, g.ints = []string{"k", "name", "flag"}, []string{"id", "n"}
		return "DELETE FROM t WHERE " + g.bool(2) + returning("k", "flag")
	}

	s := "INSERT INTO t (id, k) VALUES (1, " +
		g.text(1) + ") ON CONFLICT (id) DO UPDATE SET k = excluded.k || " + g.text(1)
	return s + returning("k", "flag")
}

// migration returns a multi-statement query string like those of schema migration tools. It mixes calls with DDL, DO
// blocks, comments and quoted text.
func (g *grammar) migration() string {
	g.noParams = true
	all := []string{"CREATE TABLE m (id serial PRIMARY KEY, v text DEFAULT 'a; b')"}
	for range 2 + g.r.IntN(6) {
		g.texts, g.ints = nil, nil
		all = append(all, g.pick("ALTER TABLE m ADD COLUMN c"+fmt.Sprint(len(all))+" int", "CREATE INDEX ON m (v)",
			"COMMENT ON TABLE m IS 'raftable(''a''); it''s'",
			"INSERT INTO m (v) VALUES ("+g.text(1)+")", "INSERT INTO m (v) SELECT value FROM raftable()",
			"UPDATE m SET v = raftable('f') WHERE v = "+g.text(0),
			"DO $$ BEGIN INSERT INTO m (v) VALUES ('a; b'); IF false THEN RAISE 'no'; END IF; END $$",
			"DO $do$ BEGIN PERFORM $$raftable('a')$$; END $do$",
			"CREATE FUNCTION pg_temp.f"+fmt.Sprint(len(all))+"() RETURNS text LANGUAGE sql AS $f$ SELECT 'a; b' $f$",
			"CREATE TEMP VIEW v"+fmt.Sprint(len(all))+" AS SELECT * FROM m",
			"BEGIN", "COMMIT", "COMMIT", "SAVEPOINT s", "SET LOCAL search_path = public", "LOCK TABLE m",
			"SELECT 1 / (count(*) - 1) FROM m",
			"SELECT "+g.set(false), "SELECT "+g.set(false), "SELECT "+g.conditional(false), g.lock(), "SELECT "+g.get(0),
			"SELECT count(*), raftable('f') FROM m", "-- raftable('a'); no\nSELECT 2", "/* raftable( */"))
	}
	return strings.Join(all, "; ")
}

// conversation returns the steps of a case. ordered reports whether their rows have a fixed order.
func (g *grammar) conversation() (steps []string, ordered bool) {
	kind := g.r.IntN(20)
	switch kind {
	case 0, 1:
		return []string{g.selectWithSets()}, true
	case 2, 3:
		return []string{g.write()}, false
	case 4:
		return []string{"BEGIN", g.write(), "SELECT count(*), raftable('f') FROM t", "ROLLBACK"}, false
	case 5:
		if g.oneIn(2) {
			return []string{g.migration(), "ROLLBACK", "SELECT count(*), raftable('f') FROM m"}, true
		}
		g.noParams = true
		first := g.selectWithSets()
		query, ordered := g.query(2)
		return []string{first + "; " + query}, ordered
	case 13:
		return g.rareKeys(), false
	}

	g.noParams = kind == 6
	g.prepared = kind == 7 || kind == 8
	query, ordered := g.query(g.r.IntN(4))
	switch kind {
	case 6:
		if g.oneIn(2) {
			return []string{
				"COPY (" + g.selectWithSets() + ") TO STDOUT" +
					g.pick("", " CSV HEADER", " BINARY", " (FORMAT csv, NULL 't', FORCE_QUOTE *)"),
			}, true
		}
		return []string{"COPY (" + query + ") TO STDOUT"}, ordered
	case 7, 8:
		execute := "EXECUTE p"
		if len(g.params) > 0 {
			var values []string
			for _, p := range g.params {
				values = append(values, literal(p))
			}
			execute += "(" + strings.Join(values, ", ") + ")"
			g.params = nil
		}
		return []string{"PREPARE p AS " + query, execute, "SELECT raftable('a', 'f'), 1", execute}, ordered
	case 9:
		if g.oneIn(2) {
			return []string{"BEGIN", g.lock(), query, "COMMIT"}, ordered
		}
		return []string{"BEGIN", "DECLARE c CURSOR FOR " + query, "FETCH ALL FROM c", "COMMIT"}, ordered
	case 10:
		return []string{"EXPLAIN " + query}, ordered
	case 11:
		return []string{"CREATE TABLE made AS " + query, "SELECT count(*), raftable('a') FROM made"}, true
	case 12:
		return []string{"SELECT " + g.set(false), query}, ordered
	}
	return []string{query}, ordered
}
