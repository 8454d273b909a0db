package proxy

import (
	"cmp"
	"hash/maphash"
	"slices"
	"strings"
)

// The proxy can only omit keys if a statement computes and compares them with PostgreSQL's built-in operators,
// functions and types, whatever search_path is. It asks the server before each statement, because any user may create
// other objects at any time. They have OIDs of 16384 and above.

// usage lists the names that the keys of a statement depend on.
type usage struct{ operators, functions, types []string }

// catalog describes the user-defined operators, casts and collations of the database.
type catalog struct {
	fingerprint uint64 // hash of their OIDs; 0 if the other fields are not set

	utf8          bool // the encoding of the database is UTF-8
	ordered       bool // text is sorted by bytes
	compares      bool // no operator can replace a built-in comparison of keys
	deterministic bool // no collation makes different texts equal
	concatenates  bool // no operator || can produce a key
	loose         bool // this also holds for a sqlrewrite.Template that is Loose
}

var fingerprintSeed = maphash.MakeSeed()

// askCatalog updates c, and evaluates expressions. builtIn reports whether the functions and types are the built-in
// ones. The first query is cheap, and the second one only runs if the catalog has changed. If the server skips the
// queries after an earlier error, the results are empty.
func (u *upstream) askCatalog(c *catalog, names usage, expressions []string) (results [][]byte, builtIn bool, err error) {
	row, err := u.query("SELECT " + strings.Join(append([]string{fingerprintQuery, names.check()}, expressions...), ", "))
	if err != nil || len(row) != 2+len(expressions) {
		return nil, false, err
	}
	if fingerprint := maphash.Bytes(fingerprintSeed, row[0]) | 1; fingerprint != c.fingerprint {
		flags, err := u.query(catalogQuery)
		if err != nil || len(flags) != 6 {
			return nil, false, err
		}
		is := func(i int) bool { return string(flags[i]) == "t" }
		*c = catalog{fingerprint, is(0), is(1), is(2), is(3), is(4), is(5)}
	}
	return row[2:], string(row[1]) == "t", nil
}

// signatures has the argument types with which a new function or operator would most likely replace a built-in one.
var signatures = map[string]string{
	"lower": "text varchar", "upper": "text varchar", "current_setting": "text", "concat": "text,text text,int4", "format": "text,text text,int4",
	"starts_with": "text,text varchar,text", "||": "text,text text,varchar text,int4 text,int8 text,uuid", "": "text,text varchar,text varchar,varchar",
}

// check returns an expression that is true if the functions and the types are the built-in ones.
//
// Under REPEATABLE READ, queries on the catalog miss objects that are newer than the snapshot, although the statement
// would use them. Look-ups by name find them, but need the types of the arguments.
func (n usage) check() string {
	found, recent := []string{"'0'"}, []string{"'0'"}
	for _, name := range unique(n.types) {
		found = append(found, `pg_catalog.to_regtype('"`+name+`"')::pg_catalog.oid`)
	}
	for kind, names := range [][]string{n.functions, n.operators} {
		for _, name := range unique(names) {
			for types := range strings.FieldsSeq(cmp.Or(signatures[name], signatures[""])) {
				recent = append(recent, "pg_catalog.to_reg"+[]string{"procedure", "operator"}[kind]+"('"+name+"("+types+")')::pg_catalog.oid")
			}
		}
	}
	if len(n.functions) > 0 {
		found = append(found, "(SELECT oid FROM pg_catalog.pg_proc WHERE proname OPERATOR(pg_catalog.=) ANY ('{"+strings.Join(n.functions, ",")+"}') "+
			"AND pg_catalog.oidge(oid, '16384') LIMIT 1)")
	}
	return "pg_catalog.oidlt(GREATEST(" + strings.Join(found, ", ") + ", CASE WHEN pg_catalog.textne(pg_catalog.current_setting('transaction_isolation'), 'read committed') " +
		"THEN GREATEST(" + strings.Join(recent, "::pg_catalog.oid, ") + "::pg_catalog.oid) END), '16384')"
}

func unique(names []string) []string { return slices.Compact(slices.Sorted(slices.Values(names))) }

const fingerprintQuery = `ARRAY(SELECT oid FROM pg_catalog.pg_operator WHERE oid OPERATOR(pg_catalog.>=) '16384'
UNION ALL SELECT oid FROM pg_catalog.pg_cast WHERE oid OPERATOR(pg_catalog.>=) '16384'
UNION ALL SELECT oid FROM pg_catalog.pg_collation WHERE oid OPERATOR(pg_catalog.>=) '16384')`

// catalogQuery returns the flags of a catalog.
//
// A comparison is harmless unless it accepts a varchar on the left, or a type to which varchar is cast implicitly.
//
// An operator || is harmless if its result never becomes a key. This holds if it joins two values of a type of its own
// into a third one, which is not cast to or from text implicitly. Such a value can still become text in a later ||, and
// then it has another beginning. For hstore, that beginning is known, and an ltree remains an ltree.
var catalogQuery = qualifyOperators(`SELECT pg_catalog.getdatabaseencoding() {=} 'UTF8',
(SELECT pg_catalog.concat(provider, ':', datcollate) {~} '^(b:|c?:(C|POSIX)$)'
	FROM pg_catalog.pg_database d, pg_catalog.jsonb_extract_path_text(pg_catalog.to_jsonb(d), 'datlocprovider') provider
	WHERE datname {=} pg_catalog.current_database()),
NOT EXISTS (SELECT FROM pg_catalog.pg_operator o JOIN pg_catalog.pg_type t ON t.oid {=} oprleft
	WHERE oprname {=} ANY ('{=,~~,^@,<,<=,>,>=}') AND o.oid {>=} 16384
	AND (t.oid {=} 1043 OR typtype {<>} 'b' OR typispreferred OR EXISTS (SELECT FROM pg_catalog.pg_cast
	WHERE castsource {=} 1043 AND casttarget {=} t.oid AND castcontext {=} 'i'))),
NOT EXISTS (SELECT FROM pg_catalog.pg_collation WHERE oid {>=} 16384 AND NOT collisdeterministic),
pg_catalog.bool_and(apart AND (known OR closed)) IS NOT FALSE, pg_catalog.bool_and(apart AND known) IS NOT FALSE
FROM (SELECT NOT EXISTS (SELECT FROM pg_catalog.pg_cast WHERE oid {>=} 16384 AND castcontext {=} 'i'
		AND (castsource {=} oprresult AND casttarget {=} ANY ('{25,1043}') OR casttarget {=} oprresult AND castsource {=} ANY ('{25,1043}'))) AS apart,
	EXISTS (SELECT FROM pg_catalog.pg_proc WHERE oid {=} oprcode::pg_catalog.oid AND probin {~} '(^|/)(hstore|ltree)$') AS known,
	EXISTS (SELECT FROM pg_catalog.pg_type WHERE oid {=} oprresult AND oid {=} oprleft AND oid {=} oprright
		AND oid {>=} 16384 AND typtype {<>} 'd' AND typcategory {<>} 'S') AS closed
	FROM pg_catalog.pg_operator WHERE oprname {=} '||' AND oid {>=} 16384) AS operators`)

// qualifyOperators replaces each operator in braces by its qualified name.
func qualifyOperators(sql string) string {
	for _, op := range []string{"=", "<>", ">=", "~"} {
		sql = strings.ReplaceAll(sql, " {"+op+"} ", " OPERATOR(pg_catalog."+op+") ")
	}
	return sql
}
