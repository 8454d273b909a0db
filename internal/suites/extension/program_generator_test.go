package extension

import (
	"fmt"
	"math/rand/v2"
	"strings"
)

// programTarget is the server setup that a random program runs on.
type programTarget string

const (
	smallTable  programTarget = "small"     // the extension, with a table that idle sessions keep open
	largeTable  programTarget = "large"     // the extension, with a table above 1 MiB, which idle sessions close
	onCompanion programTarget = "companion" // the functions of companion-sql
)

// randomProgram is a generated test program: functions and tables, the settings of a new session, and that session's
// statements. Every expression has type int. Each raftable_on_commit() call also inserts a row, and each addition to
// the counter also advances a sequence, so PostgreSQL itself records the expected results.
type randomProgram struct {
	target   programTarget
	counter  string // key of the counter
	user     string
	settings [][2]string
	extended bool // the session uses the extended protocol
	proxied  bool // the session connects through the proxy
	timeouts bool // a short statement_timeout cancels statements at random moments
	ddl      []string
	steps    []string

	random *rand.Rand
	names  int
}

const (
	bareLock = "SELECT raftable_lock('a')" // fails if a client sends it outside a transaction block
	catchAll = "EXCEPTION WHEN data_exception OR lock_not_available OR query_canceled OR insufficient_privilege THEN"
)

var (
	programReads = []string{
		"length(raftable('word'))", "raftable('zero')::int", "(SELECT length(key) FROM raftable() LIMIT 1)", "1",
	}
	programErrors = []string{"raftable('word')::int", "1 / raftable('zero')::int", "1 / (random() * 0)::int"}
)

// newProgram generates a random program. The same target, seed and number always give the same program.
func newProgram(target programTarget, seed uint64, number int) *randomProgram {
	p := &randomProgram{target: target, counter: fmt.Sprint("sum/", number), user: "boss"}
	p.random = rand.New(rand.NewPCG(seed, uint64(number)))
	p.extended = p.chance(50)

	libraries := []string{"plpgsql", "postgres_fdw", "auto_explain"}
	if p.hasExtension() {
		libraries = append(libraries, "raftable")
		p.user = p.oneOf("boss", "boss", "boss", "member", "member", "outsider")
		p.proxied = p.chance(25)
		p.timeouts = !p.proxied && p.chance(10)
	}
	p.random.Shuffle(len(libraries), func(i, j int) { libraries[i], libraries[j] = libraries[j], libraries[i] })
	if preloaded := []int{0, 1, 2, len(libraries)}[p.pick(3, 1, 1, 1)]; preloaded > 0 {
		p.settings = append(p.settings, [2]string{"session_preload_libraries", strings.Join(libraries[:preloaded], ", ")})
	}
	p.settings = append(p.settings,
		[2]string{"default_transaction_isolation", p.oneOf("'read committed'", "'repeatable read'", "serializable")},
		[2]string{"plan_cache_mode", p.oneOf("auto", "force_generic_plan")},
		[2]string{"log_min_messages", p.oneOf("warning", "fatal")})

	if p.timeouts {
		p.steps = []string{"SET statement_timeout = " + p.oneOf("1", "2", "3", "5", "10")}
	}
	for range 1 << p.random.IntN(3) {
		p.steps = append(p.steps, p.transaction()...)
	}
	return p
}

func (p *randomProgram) hasExtension() bool { return p.target != onCompanion }

// pick returns the index of a random weight, with a probability that is proportional to the weight.
func (p *randomProgram) pick(weights ...int) int {
	total := 0
	for _, w := range weights {
		total += w
	}
	index := 0
	for n := p.random.IntN(total); n >= weights[index]; index++ {
		n -= weights[index]
	}
	return index
}

// weightIf returns the weight if the choice is possible, and 0 otherwise.
func weightIf(possible bool, weight int) int {
	if possible {
		return weight
	}
	return 0
}

func (p *randomProgram) chance(percent int) bool { return p.random.IntN(100) < percent }

func (p *randomProgram) oneOf(texts ...string) string { return texts[p.random.IntN(len(texts))] }

func (p *randomProgram) name(prefix string) string {
	p.names++
	return fmt.Sprint(prefix, p.names)
}

func (p *randomProgram) quote(text string) string {
	return fmt.Sprintf("$%s$ %s $%[1]s$", p.name("q"), text)
}

// create adds a FUNCTION or PROCEDURE to the program, and returns its name. If the program does not run as the
// privileged user "boss", the routine gets a random owner. A SECURITY DEFINER routine can then have either more or less
// access to the table than its caller.
func (p *randomProgram) create(kind, signature, body string) string {
	name := p.name(strings.ToLower(kind[:1]))
	ddl := fmt.Sprintf("CREATE %s %s%s AS %s", kind, name, signature, p.quote(body))
	if p.user != "boss" {
		ddl += fmt.Sprintf("; ALTER %s %s OWNER TO %s", kind, name, p.oneOf("boss", "member", "member", "outsider"))
	}
	p.ddl = append(p.ddl, ddl)
	return name
}

func (p *randomProgram) options() string {
	options := []string{"", " SECURITY DEFINER", " SET work_mem = '64kB'", " SET log_min_messages = error"}
	return options[p.pick(2, 1+weightIf(p.user != "boss", 2), 1, weightIf(p.user == "boss", 1))]
}

func (p *randomProgram) expression(depth int) string {
	if depth == 0 || p.chance(35) {
		return p.leaf()
	}
	switch p.pick(3, 1, 1) {
	case 0:
		return p.function(depth-1, "")
	case 1:
		return fmt.Sprintf("(%s + %s)", p.leaf(), p.expression(depth-1))
	default:
		return fmt.Sprintf("(SELECT * FROM (%s) s LIMIT 1)", p.query(depth-1))
	}
}

// leaf returns an expression that calls none of the program's own functions.
func (p *randomProgram) leaf() string {
	extension := p.hasExtension()
	switch p.pick(34, 12, 12, 3, weightIf(extension, 36), weightIf(extension, 4), weightIf(p.target == largeTable, 2)) {
	case 0:
		return p.oneOf(programReads...)
	case 1:
		return p.oneOf("length(raftable('k', 'v')::text)", "length(raftable('word', timeout_ms => 60000))",
			"sign(raftable_add('"+p.counter+"', 1) + nextval('adds'))::int")
	case 2:
		return p.oneOf(programErrors...)
	case 3:
		return p.oneOf("cancel()", "raftable_add('word', 1)::int", "length(raftable(repeat('k', 513), 'v')::text)")
	case 4:
		return p.oneOf("pair()", "pair()", "pair()", "watched()", "guarded()", p.steadyReads(),
			"sign(raftable_lock('a', 60000))::int", "sign(raftable_try_lock('b'))::int")
	case 5:
		// Request locks that are not free. Another session holds the lock "taken". For "half", it holds only
		// PostgreSQL's advisory lock, and not the group's lock.
		return "sign(" + p.oneOf("raftable_lock('taken', 1)", "raftable_try_lock('taken')",
			"raftable_lock('half', 1)", "raftable_try_lock('half')") + ")::int"
	default: // a large write, so that the node replaces its shared memory file from time to time
		return "length(raftable('filler/1', repeat(left(random()::text, 9), 50000))::text)"
	}
}

// steadyReads returns an expression that fails if its two reads see different revisions. The proxy and the extension
// each take their own snapshot of the table, so in a proxied session both reads are inside a function, where the
// extension runs them.
func (p *randomProgram) steadyReads() string {
	if p.proxied {
		return "steady()"
	}
	return "(SELECT same(a, b) FROM (SELECT raftable('tick') a, bump(), tick() b OFFSET 0) s)"
}

func (p *randomProgram) query(depth int) string {
	switch p.pick(3, 3, 3, 3, 3, 1) {
	case 0:
		return "SELECT " + p.expression(depth)
	case 1:
		return "SELECT " + p.expression(depth) + " FROM generate_series(1, 2)"
	case 2:
		return "SELECT " + p.expression(depth) + " FROM raftable() LIMIT 2"
	case 3:
		if depth == 0 {
			return "SELECT raftable('zero')::int"
		}
		return "SELECT " + p.function(depth-1, "SETOF ")
	case 4:
		if depth == 0 {
			return "SELECT 1"
		}
		return "SELECT * FROM " + p.function(depth-1, "SETOF ")
	default:
		return p.parallelQuery()
	}
}

// parallelQuery returns a query whose function reads the table in parallel mode, in the leader or also in a worker.
func (p *randomProgram) parallelQuery() string {
	label := "RESTRICTED"
	if p.hasExtension() && p.chance(50) {
		label = "SAFE"
	}
	read := p.oneOf(p.oneOf(programReads...), p.oneOf(programReads...), p.oneOf(programErrors[:2]...))
	signature := "(int) RETURNS int STABLE PARALLEL " + label + p.options() + " LANGUAGE "

	language, body := "plpgsql", "BEGIN RETURN "+read+"; END"
	if p.chance(30) {
		language, body = "sql", "SELECT "+read+" FROM generate_series(1, 1)"
	}
	return "SELECT " + p.create("FUNCTION", signature+language, body) + "(id) FROM spread WHERE id % 500 = 0"
}

// function creates a function, and returns a call of it.
func (p *randomProgram) function(depth int, setof string) string {
	volatile := p.chance(67)
	signature := "() RETURNS " + setof + "int" + p.options()
	if !volatile {
		signature += " STABLE"
	}

	if p.chance(50) {
		first := ""
		if p.chance(33) {
			first = p.command(depth, volatile, false) + "; "
		}
		return p.create("FUNCTION", signature+" LANGUAGE sql", first+p.query(depth)) + "()"
	}

	end := "RETURN " + p.leaf() + ";"
	if setof != "" {
		end = "RETURN QUERY " + p.query(depth) + ";"
	}
	return p.create("FUNCTION", signature+" LANGUAGE plpgsql", p.body(depth, volatile, false, end)) + "()"
}

// insert creates a table with a trigger, and returns an INSERT.
func (p *randomProgram) insert(depth int) string {
	body := p.body(depth, true, false, "RETURN NEW;")
	function := p.create("FUNCTION", "() RETURNS trigger LANGUAGE plpgsql"+p.options(), body)
	const deferred = "CONSTRAINT TRIGGER t AFTER INSERT ON %s INITIALLY DEFERRED FOR EACH ROW"
	trigger := p.oneOf("TRIGGER t BEFORE INSERT ON %s FOR EACH ROW", "TRIGGER t AFTER INSERT ON %s FOR EACH ROW",
		"TRIGGER t AFTER INSERT ON %s", deferred, deferred)

	table := p.name("t")
	p.ddl = append(p.ddl,
		fmt.Sprintf("CREATE TABLE %s (x int); CREATE "+trigger+" EXECUTE FUNCTION %s()", table, table, function))
	return "INSERT INTO " + table + " " + p.query(0)
}

// call returns a CALL statement or a DO block. If the commits argument is true, its code may commit or roll back.
func (p *randomProgram) call(depth int, commits bool) string {
	switch p.pick(1, 1, 1) {
	case 0:
		return "DO " + p.quote(p.body(depth, true, commits, ""))
	case 1:
		procedure := p.create("PROCEDURE", "(int) LANGUAGE plpgsql", p.body(depth, true, commits, ""))
		return "CALL " + procedure + "(" + p.oneOf(programReads[0], programReads[1], "1") + ")"
	default:
		return "CALL " + p.create("PROCEDURE", "() LANGUAGE sql"+p.options(), p.command(depth, true, false)) + "()"
	}
}

// command returns a random SQL statement. If the writes argument is false, the statement is always a query.
func (p *randomProgram) command(depth int, writes, commits bool) string {
	if !writes || depth == 0 || p.chance(40) {
		return p.query(depth)
	}
	switch p.pick(6, 6, 1) {
	case 0:
		return p.insert(depth - 1)
	case 1:
		return p.call(depth-1, commits)
	default:
		return "INSERT INTO remote VALUES (1), (1)"
	}
}

func (p *randomProgram) body(depth int, writes, commits bool, end string) string {
	return "DECLARE x int; v text; c refcursor; BEGIN " + p.block(depth, writes, commits) + end + " END"
}

func (p *randomProgram) block(depth int, writes, commits bool) (block string) {
	for range 1 + p.random.IntN(3) {
		block += p.statement(depth, writes, commits) + "; "
	}
	return block
}

// statement returns a PL/pgSQL statement.
func (p *randomProgram) statement(depth int, writes, commits bool) string {
	nests := weightIf(depth > 0, 1)
	inner := depth - 1
	switch p.pick(2, 1, 1, 1, 2*nests, nests, nests, weightIf(writes, nests), weightIf(writes, nests),
		weightIf(writes, 1), weightIf(commits, 4)) {
	case 0:
		return "x := " + p.expression(depth)
	case 1:
		return "PERFORM * FROM (" + p.query(depth) + ") s"
	case 2:
		return "EXECUTE " + p.quote(p.query(depth)) + " INTO x"
	case 3:
		return "c := NULL; OPEN c FOR " + p.query(depth) + "; FETCH c INTO x" + p.oneOf("", "; CLOSE c")
	case 4:
		return "BEGIN " + p.block(inner, writes, false) + catchAll + " " + p.oneOf("", p.block(0, writes, commits)) + "END"
	case 5:
		body := "SELECT " + p.expression(inner) + " + " + p.oneOf(programErrors...)
		failing := p.create("FUNCTION", "() RETURNS int LANGUAGE sql"+p.options(), body)
		return "BEGIN " + p.oneOf("x := ", "PERFORM ") + failing + "(); " + catchAll + " END"
	case 6:
		return "FOR x IN " + p.query(inner) + " LOOP " + p.block(inner, writes, commits) + p.oneOf("", "EXIT; ") + "END LOOP"
	case 7:
		return p.insert(inner)
	case 8:
		return p.call(inner, commits)
	case 9: // use a new key, because a canceled set of an earlier key may still be applied
		return "v := 'own/' || nextval('versions'); PERFORM raftable(v, v); ASSERT " +
			p.oneOf("raftable(v)", "(SELECT raftable(v))") + " = v, 'stale read'"
	default:
		return p.oneOf("COMMIT", "COMMIT", "ROLLBACK", "COMMIT AND CHAIN")
	}
}

// transaction returns the client's statements for one transaction block, or a single statement.
func (p *randomProgram) transaction() []string {
	switch p.pick(4, 4, 3, weightIf(p.hasExtension(), 1), 1, 13) {
	case 0:
		return []string{p.command(3, true, true)}
	case 1:
		return []string{p.call(3, true)}
	case 2:
		return []string{p.oneOf("DISCARD ALL", "DO 'BEGIN END'", "SELECT raftable('word')")}
	case 3:
		return []string{bareLock}
	case 4:
		return []string{p.parallelQuery()}
	}

	steps := []string{"BEGIN"}
	var cursors []string
	for range []int{1, 3, 6}[p.random.IntN(3)] {
		step := p.blockStep(&cursors)
		if p.chance(50) {
			step = append(append([]string{"SAVEPOINT s"}, step...), p.oneOf("RELEASE s", "ROLLBACK TO s", "ROLLBACK TO s"))
		}
		steps = append(steps, step...)
	}
	return append(steps, [][]string{{"COMMIT"}, {"ROLLBACK"}, {"COMMIT AND CHAIN", "COMMIT"}}[p.pick(5, 1, 1)]...)
}

// blockStep returns one or two statements for a transaction block. If it declares a cursor, it appends the name to
// *cursors.
func (p *randomProgram) blockStep(cursors *[]string) []string {
	switch p.pick(8, weightIf(p.hasExtension(), 2), 2, 2, 2, weightIf(len(*cursors) > 0, 4)) {
	case 0:
		return []string{p.command(3, true, false)}
	case 1: // in a proxied session, the proxy handles this write instead of the extension
		return []string{"INSERT INTO pairs DEFAULT VALUES RETURNING raftable_on_commit('pair/' || id, 'x')"}
	case 2:
		return []string{"SET CONSTRAINTS ALL IMMEDIATE"}
	case 3:
		return []string{p.oneOf("EXPLAIN ", "EXPLAIN ANALYZE ") + p.query(2)}
	case 4:
		name := p.name("c")
		*cursors = append(*cursors, name)
		return []string{
			"DECLARE " + name + " CURSOR " + p.oneOf("", "WITH HOLD ") + "FOR " + p.query(2),
			"FETCH " + p.oneOf("0", "1") + " FROM " + name,
		}
	default:
		return []string{p.oneOf("FETCH ", "FETCH ALL ", "CLOSE ") + p.oneOf(*cursors...)}
	}
}
