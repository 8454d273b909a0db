package proxy

import (
	"bytes"
	"crypto/rand"
	"slices"
	"strconv"
	"strings"

	"github.com/raftproxy/raftproxy/internal/postgres/pgwire"
	"github.com/raftproxy/raftproxy/sqlrewrite"
)

// This file lets the server evaluate keys that refer to no column before their statement; see sqlrewrite.Closed.
//
// All queries belong to the statement's request group, so they have its transaction, its now(), and behind a pooler its
// server. If one of them fails, the statement would have failed in the same way, and the client gets the error.

// manyKeys is the size in bytes from which the keys of a statement cost more than the queries that avoid them.
const manyKeys = 2 * smallTable

// maxClosed is the number of bytes that the results of a statement's closed expressions share. Longer results count as
// unknown.
const maxClosed = 256 << 10

// closedResult is the result of a sqlrewrite.Closed.
type closedResult struct {
	oid  int
	text []byte // nil for NULL
}

// closedToEvaluate returns the closed expressions of a statement if it would otherwise need many keys.
func (c *calls) closedToEvaluate(values []sqlrewrite.Value, late bool, s *selection) []*sqlrewrite.Keys {
	// raftable_changes() may wait, and must not keep a transaction open meanwhile.
	waits := slices.ContainsFunc(values, func(v sqlrewrite.Value) bool { return v.Kind == sqlrewrite.ValueChanges })
	if waits || s.ascii || s.why != "" {
		return nil
	}
	if c.s.pending.skipping || !s.hasAllParameters() {
		return nil
	}

	var all []*sqlrewrite.Keys
	size := 0
	for i := range values {
		v := &values[i]
		if !restricts(v, late) {
			continue
		}
		if found := s.appendClosed(nil, v.Keys); found != nil {
			all = append(all, found...)
			size += c.estimate(v, *s)
		}
	}

	if size <= manyKeys && !c.s.shared.cfg.EvaluateKeysFirst {
		return nil
	}
	return all
}

// hasAllParameters reports whether the statement is sent with parameters, and the client has supplied its own. That is
// never the case on a replication connection.
func (s *selection) hasAllParameters() bool {
	return s.of.bound() && (s.m != nil || s.of.params == 0)
}

// appendClosed appends the comparisons with a closed expression whose template does not yield the whole text.
func (s *selection) appendClosed(dst []*sqlrewrite.Keys, k *sqlrewrite.Keys) []*sqlrewrite.Keys {
	for _, of := range k.Of {
		dst = s.appendClosed(dst, of)
	}
	if k.Closed == nil {
		return dst
	}

	if t := k.Closed.Template; t != nil && t.Whole && len(s.texts(t.Terms)) == len(t.Terms) {
		return dst
	}
	return append(dst, k)
}

// estimate returns the size of the rows that a value needs without its closed expressions, up to just above manyKeys.
func (c *calls) estimate(v *sqlrewrite.Value, s selection) (size int) {
	const punctuation = len(`"":"",`)
	if s.catalog == nil { // the server has not been asked yet
		s.catalog = &catalog{ordered: true, loose: true}
	}

	l, err := c.listRanges(c.rangesFor(v.Keys, &s))
	for rows := c.rowsNeeded(v, &s); err == nil && l.ok && rows > 0 && size <= manyKeys; l.advance() {
		size += len(l.key) + len(l.value) + punctuation
		rows--
	}
	return size
}

// evaluateFirst evaluates those closed expressions for which that is safe, and completes s. It returns false, and
// leaves s unchanged, if the database has objects that could change their meaning.
func (c *calls) evaluateFirst(
	values []sqlrewrite.Value, late bool, all []*sqlrewrite.Keys, s *selection,
) (done bool, err error) {
	wider := *s
	wider.evaluates = true
	wider.collectAll(values, late)
	checks := map[*sqlrewrite.Closed]string{}
	for _, k := range all {
		checks[k.Closed] = wider.collectClosed(k.Closed)
	}
	if s.m != nil {
		wider.askFor(changeablePlanMode, nil)
	}

	description := c.up.describeAlong(s)
	if err := c.askServer(&wider); err != nil || wider.catalog == nil || len(description.types) < s.of.params {
		return false, err
	}

	q := closedQuery{up: c.up, types: description.types[:s.of.params], m: s.m}
	q.planMode, _ = wider.result(changeablePlanMode)
	var safe, unsure []*sqlrewrite.Closed
	for _, k := range all {
		passed, _ := wider.result(checks[k.Closed])
		switch one := k.Closed; {
		case slices.ContainsFunc(one.Params, q.lacks) || one.SQL() == "":
		case (checks[one] == "" || string(passed) == "t") && q.typesAllow(one):
			safe = append(safe, one)
		case one.Planned:
			unsure = append(unsure, one)
		}
	}

	if !c.memory.reserve(valueCopies * (q.parameterBytes() + maxClosed)) {
		return false, nil // the statement may still fit
	}
	constants, err := q.constants(unsure)
	if err != nil {
		return false, err
	}
	mayCallUsers := len(constants) > 0 || slices.ContainsFunc(safe, func(c *sqlrewrite.Closed) bool { return !c.Harmless })
	wider.closed, err = q.results(append(safe, constants...), mayCallUsers)
	*s = wider
	return true, err
}

// collectClosed notes the names that a closed expression depends on. It returns the condition on the catalog under
// which the expression is safe without a look at its plan, or "" if there is none.
func (s *selection) collectClosed(c *sqlrewrite.Closed) (check string) {
	s.computes = true
	s.casts = true
	if c.Harmless || c.Certain {
		s.types = slices.Concat(s.types, c.Types)
	}

	var conditions []string
	if c.Harmless {
		s.functions = slices.Concat(s.functions, c.Functions)
		s.operators = slices.Concat(s.operators, c.Operators)
	}
	switch {
	case c.Certain: // a set beside the key may have no rows
		conditions = appendEachFunction(conditions, c.Others, builtInOrImmutable+" AND NOT proretset")
		conditions = appendEachFunction(conditions, c.Functions, hasOneResult)
	case c.ReadsSettings: // even a user's stable function can change a setting
		conditions = appendEachFunction(conditions, c.Others, builtInOrImmutable)
	case c.Harmless && c.Stable:
		conditions = appendEachFunction(conditions, c.Others, notUsersVolatile)
	}
	if c.ReadsSettings {
		conditions = append(conditions, usersOperatorsAreImmutable(c.AllOperators))
	}

	check = strings.Join(conditions, " AND ")
	if check != "" {
		s.askFor(check, nil)
	}
	return check
}

// Conditions on a row of pg_proc. An immutable function may have a volatile default.
var (
	notUsersVolatile   = qualifyOperators("(NOT oid {>=} '16384' OR provolatile {<>} 'v')")
	builtInOrImmutable = qualifyOperators("(NOT oid {>=} '16384' OR provolatile {=} 'i' AND proargdefaults IS NULL)")
	isPlainFunction    = qualifyOperators("prokind {=} 'f' AND NOT proretset")
	hasOneResult       = isPlainFunction + qualifyOperators(" AND provolatile {<>} 'v' AND ") + builtInOrImmutable
)

// appendEachFunction appends the condition that all functions with the given names meet a condition, in any schema.
// A function that is newer than the transaction's snapshot is not found, and so does not meet it.
func appendEachFunction(conditions, names []string, condition string) []string {
	if len(names) == 0 {
		return conditions
	}
	return append(conditions, "NOT EXISTS (SELECT FROM pg_catalog.unnest("+nameArray(names)+") AS names (name) "+
		"WHERE (SELECT pg_catalog.bool_and("+condition+") FROM pg_catalog.pg_proc "+
		"WHERE proname OPERATOR(pg_catalog.=) name) IS NOT TRUE)")
}

// usersOperatorsAreImmutable returns a condition on the user-defined casts, and on the user-defined operators with the
// given names. CASE, IN and BETWEEN use comparisons without naming them.
func usersOperatorsAreImmutable(names []string) string {
	names = slices.Concat(names, []string{"=", "<>", "<", "<=", ">", ">="})
	return qualifyOperators("NOT EXISTS (SELECT FROM pg_catalog.pg_proc WHERE (provolatile {<>} 'i' OR proretset) "+
		"AND oid {=} ANY (ARRAY(SELECT castfunc FROM pg_catalog.pg_cast WHERE oid {>=} '16384' UNION ALL "+
		"SELECT oprcode::pg_catalog.oid FROM pg_catalog.pg_operator WHERE oid {>=} '16384' AND oprname {=} ANY (") +
		nameArray(names) + "))))"
}

func nameArray(names []string) string {
	quoted := distinct(names)
	for i := range quoted {
		quoted[i] = sqlrewrite.Quote(&quoted[i])
	}
	return "ARRAY[" + strings.Join(quoted, ", ") + "]::pg_catalog.name[]"
}

// describeAlong queues the messages with which the server analyzes a statement, and returns the types of its
// parameters. The whole statement determines them: after id = $1, the text of 007 is 7. This also lets errors in the
// statement come first.
func (u *upstream) describeAlong(s *selection) *internalQuery {
	q := &internalQuery{along: true, of: s.of}
	r := &reply{rows: q, dropNotice: true} // the client gets the notices with the statement itself
	if s.m != nil {
		u.queue(pgwire.NewDescribe(pgwire.Statement, string(s.statement)), pgwire.Describe|quiet, r)
		return q
	}

	// The server has not seen this statement of a query string yet. If it had a name, a pooler would keep its text.
	parse, _ := s.of.parseMessage("", u.settings) // it fails only in encodings other than UTF-8
	u.queue(parse, pgwire.Parse|quiet, r)
	return q
}

// closedQuery runs the queries that contain closed expressions.
type closedQuery struct {
	up    *upstream
	types []uint32            // the types of the client's parameters
	m     *pgwire.BindMessage // nil for a query string

	planMode []byte // the result of changeablePlanMode
}

// changeablePlanMode is the session's plan_cache_mode, or NULL if the user may not call set_config.
const changeablePlanMode = "CASE WHEN pg_catalog.has_function_privilege(" +
	"'pg_catalog.set_config(pg_catalog.text, pg_catalog.text, boolean)', 'EXECUTE') " +
	"THEN pg_catalog.current_setting('plan_cache_mode') END"

const (
	oidNumeric   = 1700
	firstUserOID = 16384
)

// plainTypes are the types whose text depends on no setting.
var plainTypes = []uint32{oidText, oidVarchar, oidBpchar, oidInt2, oidInt4, oidInt8, oidNumeric, oidUUID, oidBool}

// lacks reports whether the statement has no parameter with this number.
func (q closedQuery) lacks(param int) bool { return param < 1 || param > len(q.types) }

// typesAllow reports whether the types of its parameters make an expression safe without a look at its plan.
func (q closedQuery) typesAllow(c *sqlrewrite.Closed) bool {
	if c.ReadsSettings && slices.ContainsFunc(q.types, func(oid uint32) bool { return oid >= firstUserOID }) {
		return false
	}
	for _, param := range c.Params {
		if c.Harmless && !slices.Contains(plainTypes, q.types[param-1]) {
			return false
		}
	}
	return c.Harmless || c.Certain
}

func (q closedQuery) parameterBytes() (n int) {
	if q.m != nil {
		for _, value := range q.m.Values {
			n += len(value)
		}
	}
	return n
}

// constants returns those expressions that the planner reduces to a constant. It calls only immutable functions for
// that, and knows their overloads, defaults, casts and operators.
func (q closedQuery) constants(all []*sqlrewrite.Closed) (constants []*sqlrewrite.Closed, err error) {
	if len(all) == 0 {
		return nil, nil
	}

	columns := make([]string, len(all))
	for i, c := range all {
		columns[i] = "CASE WHEN " + isScalar(c) + " THEN " + isConstant(c) + " END"
	}
	row, err := q.run("SELECT "+strings.Join(columns, ", "), all, true)
	if err != nil || len(row) != len(all) {
		return nil, err
	}

	for i, c := range all {
		if string(row[i]) == "t" {
			constants = append(constants, c)
		}
	}
	return constants, nil
}

// isConstant returns a condition that is true if the planner reduces an expression to a constant. Otherwise the server
// does not evaluate the expression. EXPLAIN would be simpler, but before PostgreSQL 16, pg_stat_statements stores each
// text of an EXPLAIN, with its constants.
//
// The subquery adds a number to each row of an empty set. If the expression is a constant, the planner finds that the
// number is NULL, because an empty array has no length. It then replaces the sum by NULL, which is one row.
func isConstant(c *sqlrewrite.Closed) string {
	number := "pg_catalog.array_length('{}'::pg_catalog.int4[], pg_catalog.num_nulls(" + c.SQL() + "))"
	return "EXISTS (SELECT pg_catalog.int4pl(pg_catalog.generate_series(1, 0), " + number + "))"
}

// isScalar returns the condition that an expression has no aggregate and returns no set. isConstant would run those.
func isScalar(c *sqlrewrite.Closed) string {
	operators := qualifyOperators("NOT EXISTS (SELECT FROM pg_catalog.pg_proc WHERE proretset AND oid {=} ANY (ARRAY("+
		"SELECT oprcode::pg_catalog.oid FROM pg_catalog.pg_operator WHERE oid {>=} '16384' AND oprname {=} ANY (") +
		nameArray(c.Operators) + "))))"
	return strings.Join(appendEachFunction([]string{operators}, c.Functions, isPlainFunction), " AND ")
}

// results evaluates expressions. It omits the results that are too long. See run for newPlan.
func (q closedQuery) results(all []*sqlrewrite.Closed, newPlan bool) (map[*sqlrewrite.Closed]closedResult, error) {
	if len(all) == 0 {
		return nil, nil
	}

	longest := maxClosed / len(all) / 4 // in characters of up to 4 bytes
	var columns, expressions []string
	for i, c := range all {
		name := "v" + itoa(i)
		expressions = append(expressions, c.SQL()+" AS "+name)
		columns = append(columns, "pg_catalog.pg_typeof("+name+")::pg_catalog.oid",
			"CASE WHEN "+name+" IS NOT NULL THEN pg_catalog.left(pg_catalog.concat("+name+"), "+itoa(longest)+") END")
	}
	row, err := q.run("SELECT "+strings.Join(columns, ", ")+
		" FROM (SELECT "+strings.Join(expressions, ", ")+" OFFSET 0) AS closed", all, newPlan)
	if err != nil || len(row) != len(columns) {
		return nil, err
	}

	results := map[*sqlrewrite.Closed]closedResult{}
	for i, c := range all {
		oid, _ := strconv.Atoi(string(row[2*i]))
		if text := row[2*i+1]; len(text) < longest {
			results[c] = closedResult{oid: oid, text: text}
		}
	}
	return results, nil
}

// run runs a query with the parameters that the expressions use. The others are NULL. sql has no WHERE.
//
// A cached plan contains the results of immutable functions, and a function that reads the tenant from a setting may be
// declared immutable. If newPlan is set, the query is planned for this execution, with its parameters.
func (q closedQuery) run(sql string, all []*sqlrewrite.Closed, newPlan bool) ([][]byte, error) {
	types := slices.Repeat([]uint32{oidText}, len(q.types))
	bind := pgwire.BindMessage{Values: make([][]byte, len(q.types))}
	for _, c := range all {
		for _, param := range c.Params {
			types[param-1] = q.types[param-1]
			bind.Values[param-1] = q.m.Values[param-1]
			bind.Formats = q.m.Formats
		}
	}

	// A query string destroys the unnamed statement anyway, but at a Bind the client may still need it. The query then
	// has a name, so a pooler keeps its plan, and shares it with all clients that send the same text.
	u := q.up
	name := internalName
	var added [][]byte
	switch {
	case q.m == nil:
		name = ""
	case newPlan && q.planMode == nil:
		sql += " /* " + rand.Text() + " */"
	case newPlan:
		// The query restores the setting before it evaluates its columns, and after an error the rollback does that.
		// PostgreSQL ignores the setting for a query without parameters, so the old value must be a parameter.
		u.queueQuery("SELECT " + setPlanMode("'force_custom_plan'")).along = true
		types = append(types, oidText)
		added = [][]byte{q.planMode}
		sql += " WHERE (SELECT " + setPlanMode("$"+itoa(len(types))) + ") IS NOT NULL"
	}

	query := &internalQuery{along: true}
	r := &reply{rows: query, dropNotice: true}
	serverUnnamed := u.serverUnnamed
	u.queue(pgwire.NewParse(name, sql, types...), pgwire.Parse|quiet, r)
	u.queueBind([]byte(internalName), []byte(name), &bind, added, pgwire.Bind|quiet, r)
	u.queue(pgwire.NewExecute(internalName), pgwire.Execute|quiet, r)
	u.queueClose(r)
	u.serverUnnamed = serverUnnamed // for a query string, describeAlong has set it
	return u.valuesOf([]*internalQuery{query})
}

// setPlanMode returns an expression that sets plan_cache_mode until the transaction ends.
func setPlanMode(mode string) string {
	return "pg_catalog.set_config('plan_cache_mode', " + mode + ", true)"
}

// closedTexts returns the texts for a comparison with a closed expression; see sqlrewrite.Keys.Ranges. A result of
// another type, such as character or citext, would be compared in another way.
func (s *selection) closedTexts(k *sqlrewrite.Keys) (texts []string, ok bool) {
	r := s.closed[k.Closed]
	isText := r.oid == oidText || r.oid == oidVarchar
	isArray := r.oid == oidTextArray || r.oid == oidVarcharArray

	switch {
	case (k.Array && !isArray) || (!k.Array && !isText):
		return nil, false
	case r.text == nil:
		return nil, true
	case isText:
		return []string{string(r.text)}, true
	case bytes.HasPrefix(r.text, []byte("{{")): // it has several dimensions
		return nil, false
	}
	return arrayTexts(r.text, 0)
}
