package extension

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/testing/e2e"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/poll"
)

var (
	programCount = flag.Int("extension.programs", 450, "number of random programs for the extension")
	firstProgram = flag.Int("extension.first", 0, "number of the first random program")
)

// TestPrograms runs random combinations of functions, triggers, cursors and deliberate errors with the extension. No
// program may crash a backend, lose a write, or leak a lock, mapping or descriptor. A third of the programs run with a
// small table, and the rest with a table above 1 MiB.
func TestPrograms(t *testing.T) {
	t.Parallel()
	need.CI(t)
	for _, target := range []programTarget{smallTable, largeTable} {
		t.Run(string(target), func(t *testing.T) {
			t.Parallel()
			programs := serverWithExtension(t)
			if *useValgrind {
				programs = underValgrind(t, programs)
			}
			site := newProgramSite(t, target, programs)
			site.runAll(func(number int) bool { return (number%3 == 0) == (target == smallTable) })
		})
	}
}

// TestCompanionPrograms is like TestPrograms, for the functions of companion-sql.
func TestCompanionPrograms(t *testing.T) {
	t.Parallel()
	need.CI(t)
	newProgramSite(t, onCompanion, "").runAll(func(number int) bool { return !need.BelowNight() || number%3 == 0 })
}

// programSite is a node and its PostgreSQL server, on which random programs run one at a time.
type programSite struct {
	t        *testing.T
	target   programTarget
	node     *group.Node
	admin    *pgx.Conn
	rival    *pgx.Conn      // holds the contended locks
	outcomes map[string]int // number of statements with each SQLSTATE, and other counts
}

func newProgramSite(t *testing.T, target programTarget, programs string) *programSite {
	s := &programSite{t: t, target: target, outcomes: map[string]int{}}
	options := pgtest.Options{Programs: programs, Config: []string{
		"search_path = 'program, public'", "parallel_setup_cost = 0", "parallel_tuple_cost = 0", "jit = off",
	}}
	s.node = startNodes(t, 1, options, e2e.PatientSets, func(*group.Node) []string {
		if target == onCompanion {
			return nil
		}
		return []string{"--table-role", "members", "--upstream-password", "secret"}
	}).Nodes()[0]

	c := connect(t, s.node)
	do(t, c, "CREATE ROLE raftproxy LOGIN")
	if target == onCompanion {
		do(t, c, run(t, "", s.node.Binary, "companion-sql", "--proxy", s.node.Listen))
	} else {
		do(t, c, "CREATE EXTENSION raftable; ALTER DATABASE postgres SET raftable.segment = '"+s.node.ShmPath()+"'")
	}
	script, err := os.ReadFile("testdata/programs.sql")
	if err != nil {
		t.Fatal(err)
	}
	do(t, c, strings.ReplaceAll(string(script), "PORT", strconv.Itoa(s.node.Postgres.Port())))
	plan := ask(t, s.node.Postgres.URL(), "EXPLAIN SELECT FROM spread WHERE id % 500 = 0")
	if !strings.Contains(plan, "Gather") {
		t.Fatalf("the plan is not parallel:\n%s", plan)
	}

	s.connect()
	do(t, s.admin, "SELECT raftable('word', 'none'), raftable('zero', '0'), raftable('tick', '0')")
	if target == largeTable {
		do(t, s.admin, "SELECT raftable('filler/' || i, repeat('x', 100000)) FROM generate_series(1, 12) i")
	}
	return s
}

// connect opens the admin and rival sessions, which stay open across programs. After a crash, it first waits for the
// server to recover.
func (s *programSite) connect() {
	poll.For(s.t, "the server accepts connections", func() error {
		return pgtest.Execute(s.t.Context(), s.node.Postgres.URL(), "SELECT")
	})
	s.admin, s.rival = connect(s.t, s.node), connect(s.t, s.node)
	do(s.t, s.admin, "SET check_function_bodies = off; SET lock_timeout = '5min'")
	if s.target != onCompanion {
		beginOrphan(s.t, s.rival, "half")
		do(s.t, s.rival, "SELECT raftable_lock('taken', 60000)")
	}
}

// runAll runs each program whose number the filter selects. For each distinct problem, it reports only the first
// program that shows it.
func (s *programSite) runAll(selected func(number int) bool) {
	const maxProblems = 5
	seed := need.Seed(s.t)
	var problems []string
	for number := *firstProgram; number < *firstProgram+*programCount && len(problems) < maxProblems; number++ {
		if !selected(number) {
			continue
		}
		s.outcomes["programs"]++
		p := newProgram(s.target, seed, number)
		if problem := s.run(p, p.steps); problem != "" && !slices.Contains(problems, problem) {
			problems = append(problems, problem)
			s.t.Errorf("-extension.first=%d -extension.programs=1: %s\n%s", number, problem, s.shrink(p, problem))
		}
	}

	s.t.Log(s.outcomes)
	idle := s.outcomes["ok"] < s.outcomes["programs"] || (s.target != onCompanion && s.outcomes["pairs"] == 0)
	if s.outcomes["programs"] >= 100 && idle {
		s.t.Errorf("too few statements have succeeded: %v", s.outcomes)
	}
}

// shrink minimizes a failing program. It returns the program's text without the statements and definitions that are not
// needed to reproduce the problem.
func (s *programSite) shrink(p *randomProgram, problem string) string {
	steps := p.steps
	for i := len(steps) - 1; i >= 0; i-- {
		if fewer := slices.Delete(slices.Clone(steps), i, i+1); s.run(p, fewer) == problem {
			steps = fewer
		}
	}

	text := strings.Join(steps, ";\n")
	for _, ddl := range slices.Backward(p.ddl) {
		name, _, _ := strings.Cut(strings.Fields(ddl)[2], "(")
		if regexp.MustCompile(`\b` + name + `\b`).MatchString(text) {
			text = ddl + ";\n" + text
		}
	}
	return fmt.Sprintf("-- user %s, extended protocol %t, through the node %t, %v\n%s;",
		p.user, p.extended, p.proxied, p.settings, text)
}

const backendDied = "the backend has died"

// run runs steps in a new session, and returns the first invariant that they break, or "".
func (s *programSite) run(p *randomProgram, steps []string) (problem string) {
	s.prepare(p)
	r := s.open(p)
	defer func() {
		_ = r.conn.Close(context.Background())
		if problem == backendDied {
			poll.Until(s.t, "the server ends all sessions", func() bool { return s.admin.Ping(s.t.Context()) != nil })
			s.connect()
		}
	}()

	for _, step := range append(slices.Clone(steps), "ROLLBACK") {
		if step == bareLock && r.conn.TxStatus() != 'I' {
			continue
		}
		if problem := r.step(step); problem != "" {
			return problem
		}
	}
	return r.finish()
}

// prepare replaces the objects, keys and settings of the previous program.
func (s *programSite) prepare(p *randomProgram) {
	do(s.t, s.admin, `DROP SCHEMA IF EXISTS program CASCADE; CREATE SCHEMA program; DELETE FROM pairs;
		SELECT raftable(key, NULL::text) FROM raftable() WHERE key ~ '^(pair|own|sum)/';
		SELECT setval('adds', 1), raftable_add('`+p.counter+`', 1);
		ALTER ROLE `+p.user+` RESET ALL;`+strings.Join(p.ddl, ";"))
	for _, setting := range p.settings {
		do(s.t, s.admin, fmt.Sprintf("ALTER ROLE %s SET %s = %s", p.user, setting[0], setting[1]))
	}
}

// programRun is the session in which one random program runs.
type programRun struct {
	*programSite
	p        *randomProgram
	conn     *pgconn.PgConn
	pid      string
	warnings []string // from the extension or dblink, since the last step
}

func (s *programSite) open(p *randomProgram) *programRun {
	url := s.node.Postgres.URL()
	if p.proxied {
		url = s.node.URL()
	}
	config, err := pgconn.ParseConfig(url)
	if err != nil {
		s.t.Fatal(err)
	}

	r := &programRun{programSite: s, p: p}
	config.User = p.user
	config.OnNotice = func(_ *pgconn.PgConn, n *pgconn.Notice) {
		if n.Severity == "WARNING" && (isOurs(n.File) || n.File == "") {
			r.warnings = append(r.warnings, n.Message)
		}
	}
	r.conn, err = pgconn.ConnectConfig(s.t.Context(), config)
	if err != nil {
		s.t.Fatal(err)
	}
	r.pid = r.show("SELECT pg_backend_pid()")
	return r
}

// show returns the first value of a query that must succeed.
func (r *programRun) show(sql string) string {
	results, err := r.conn.Exec(r.t.Context(), sql).ReadAll()
	if err != nil {
		r.t.Fatalf("%s failed: %v", sql, err)
	}
	return string(results[0].Rows[0][0])
}

// afterCancel matches the messages that the manual allows after a call was canceled.
var afterCancel = regexp.MustCompile("lock of this transaction was lost|canceling the wait for the writes")

// step runs a statement, and returns a description of the invariant that it violates, or "".
func (r *programRun) step(sql string) string {
	ctx, cancel := context.WithTimeout(r.t.Context(), poll.Limit)
	defer cancel()
	r.warnings = nil
	var err error
	if r.p.extended {
		_, err = r.conn.ExecParams(ctx, sql, nil, nil, nil, nil).Close()
	} else {
		err = r.conn.Exec(ctx, sql).Close()
	}
	if ctx.Err() != nil {
		r.t.Fatalf("a statement of the program with the counter %s hangs: %s", r.p.counter, sql)
	}
	if r.conn.IsClosed() {
		return backendDied
	}

	var e *pgconn.PgError
	switch {
	case errors.As(err, &e):
		r.outcomes[e.Code]++
		if !r.expects(e) {
			return fmt.Sprintf("%s %s (%s)", e.Code, e.Message, e.File)
		}
	case err != nil:
		return err.Error()
	case sql == bareLock:
		return "a lock was acquired outside a transaction block"
	default:
		r.outcomes["ok"]++
	}

	for _, warning := range r.warnings {
		if !r.p.timeouts || !afterCancel.MatchString(warning) {
			return "warning: " + warning
		}
	}
	if r.conn.TxStatus() != 'I' {
		return ""
	}
	return r.checkIdle()
}

// isOurs reports whether a message's source file belongs to the extension, or to dblink, which companion-sql uses.
func isOurs(file string) bool {
	_, err := os.Stat("../../../extension/" + file)
	return file == "dblink.c" || (file != "" && err == nil)
}

// expects reports whether an error is acceptable: the program causes it on purpose, the manual documents it, or it is
// PostgreSQL's own response to invalid usage.
func (r *programRun) expects(e *pgconn.PgError) bool {
	if r.p.timeouts && (e.Code == "57014" || afterCancel.MatchString(e.Message)) {
		return true
	}
	switch e.Code {
	case "22P02", "22012", "22001", "23505":
		return true
	case "55P03":
		return strings.Contains(e.Message, "taken") || strings.Contains(e.Message, "half")
	case "57014":
		return strings.Contains(e.Where, `"cancel"`)
	case "08000": // postgres_fdw refuses a connection on which a timeout has interrupted BEGIN or SAVEPOINT
		return r.p.timeouts && e.Routine == "pgfdw_reject_incomplete_xact_state_change"
	case "42501":
		return r.p.user != "boss" && e.Message == "permission denied for raftable"
	case "25P01":
		// With 25P01, the extension refuses a lock outside a transaction block. That is correct only for a direct call
		// by the client, and not for a call inside a function. A direct call's error has an empty Where field.
		return !isOurs(e.File) || e.Where == ""
	case "25P02":
		return true
	case "34000", "3B001", "25001", "55000", "2D000", "0A000", "55006":
		return !isOurs(e.File) && e.File != "" // the proxy's errors name no file
	}
	return false
}

// checkIdle checks that an idle session has leaked no mapping, file, socket or lock, and that the keys match the
// committed rows. It returns the problem, or "".
func (r *programRun) checkIdle() string {
	mappings, files, sockets := r.leftovers()
	limit := weightIf(r.target == smallTable, 1) // the session may keep a small table, and its connection to the node
	if mappings > limit || files > 0 || sockets > limit {
		return fmt.Sprintf("an idle session has %d mappings, %d files and %d sockets", mappings, files, sockets)
	}
	if value(r.t, r.admin, "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = "+r.pid) != "0" {
		return "an idle session has a lock"
	}

	const agree = "SELECT array(SELECT 'pair/' || id FROM pairs ORDER BY 1) = " +
		"array(SELECT key::text FROM raftable() WHERE key LIKE 'pair/%' ORDER BY 1)"
	// After a warning, wait for the keys to match the rows. The warning may mean that a cancel ended a COMMIT's wait
	// for its raftable_on_commit writes, which the node is then still applying.
	if len(r.warnings) > 0 {
		awaitValue(r.t, r.admin, agree, "true")
	}
	if value(r.t, r.admin, agree) != "true" {
		return "the keys differ from the committed rows"
	}
	return ""
}

// leftovers counts the backend's memory mappings and file descriptors for the table's file, and its Unix sockets.
func (r *programRun) leftovers() (mappings, files, sockets int) {
	process := "/proc/" + r.pid
	maps, mapsErr := os.ReadFile(process + "/maps")
	unix, unixErr := os.ReadFile(process + "/net/unix")
	descriptors, err := os.ReadDir(process + "/fd")
	if err := errors.Join(mapsErr, unixErr, err); err != nil {
		r.t.Fatal(err)
	}

	for _, fd := range descriptors {
		// Ignore errors: the backend may have closed the descriptor by now.
		link, _ := os.Readlink(process + "/fd/" + fd.Name())
		inode, isSocket := strings.CutPrefix(strings.TrimSuffix(link, "]"), "socket:[")
		if isSocket && regexp.MustCompile(`(?m)^(\S+ +){6}`+inode+`\b`).Match(unix) {
			sockets++
		}
		if strings.HasPrefix(link, r.node.ShmPath()) {
			files++
		}
	}
	return strings.Count(string(maps), r.node.ShmPath()), files, sockets
}

// finish runs the checks at the end of a program: the counter is exact, the session's settings are unchanged, and the
// group has released the locks. It returns the problem, or "".
func (r *programRun) finish() string {
	// Turn statement_timeout off. Retry, because the timeout can cancel these statements too.
	if r.p.timeouts {
		poll.For(r.t, "the timeout is off", func() error {
			_ = r.conn.Exec(r.t.Context(), "ROLLBACK").Close()
			return r.conn.Exec(r.t.Context(), "SET statement_timeout = 0").Close()
		})
		_ = r.conn.Exec(r.t.Context(), "SELECT").Close() // absorbs a cancel that is still pending
		if problem := r.checkIdle(); problem != "" {
			return problem
		}
	}

	pairs, _ := strconv.Atoi(value(r.t, r.admin, "SELECT count(*) FROM pairs"))
	r.outcomes["pairs"] += pairs
	exact := value(r.t, r.admin, "SELECT raftable('"+r.p.counter+"')::bigint = last_value FROM adds") == "true"
	// The counter may differ from the sequence if the program uses statement_timeout, which can cancel a statement
	// between raftable_add and nextval.
	if !exact && !r.p.timeouts {
		return "the counter differs from the number of calls"
	}
	if !slices.Contains(r.p.settings, [2]string{"log_min_messages", r.show("SHOW log_min_messages")}) {
		return "log_min_messages has changed"
	}
	if r.target == onCompanion {
		return ""
	}

	if r.show("SHOW raftable.segment") != r.node.ShmPath() {
		return "raftable.segment has changed"
	}
	do(r.t, r.admin, "BEGIN; SELECT raftable_lock('a', 60000), raftable_lock('b', 60000); COMMIT")
	return ""
}
