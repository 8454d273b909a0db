package sqlrewrite

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/sqlstate"
	"github.com/raftproxy/raftproxy/internal/testing/need"
)

// oracleSQL returns SQL that defines the functions over an ordinary table. They are the reference for the statements
// that the proxy answers by itself.
func oracleSQL(t *testing.T) string {
	functions, err := os.ReadFile("../internal/suites/oracle/testdata/functions.sql")
	if err != nil {
		t.Fatal(err)
	}
	// These functions ignore timeouts. The code that runs the statements enforces them.
	//nolint:lll // raw string
	return "CREATE SCHEMA harness;" + string(functions) + `
CREATE OR REPLACE FUNCTION public.raftable(key varchar(512), timeout_ms int) RETURNS text LANGUAGE sql STABLE AS 'SELECT public.raftable($1)';
CREATE OR REPLACE FUNCTION public.raftable(key varchar(512), value text, timeout_ms int) RETURNS void LANGUAGE plpgsql AS 'BEGIN PERFORM harness.change($1, $2); END';
`
}

func oracle(t *testing.T) *pgconn.PgConn {
	server := pgtest.New(t, pgtest.Options{})
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	t.Cleanup(cancel)
	conn, err := pgconn.Connect(ctx, server.URL())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close(context.Background()) })
	if _, err := conn.Exec(ctx, oracleSQL(t)).ReadAll(); err != nil {
		t.Fatal(err)
	}
	return conn
}

// majorVersion returns the major version of a server.
func majorVersion(t *testing.T, conn *pgconn.PgConn) (version int) {
	if _, err := fmt.Sscanf(conn.ParameterStatus("server_version"), "%d", &version); err != nil {
		t.Fatal(err)
	}
	return version
}

// bareKeyword matches the keyword "key" or "end" where it is used as a column alias after a call, without AS.
var bareKeyword = regexp.MustCompile(`\) (key|end)\b`)

// inSyntaxOf returns a statement in the syntax of a server. Before PostgreSQL 14, a keyword needs AS to name a column.
func inSyntaxOf(version int, text string) string {
	if version >= 14 {
		return text
	}
	return bareKeyword.ReplaceAllString(text, ") AS $1")
}

// runsOn reports whether a version of PostgreSQL accepts the settings of a case.
func (c sqlCase) runsOn(version int) bool { return c.options.StandardConformingStrings || version < 19 }

// TestOracle checks that each case in testdata/sql that the proxy answers by itself has the same columns, types and
// rows as in PostgreSQL. TestRewritten does the same for the other statements.
func TestOracle(t *testing.T) {
	conn := oracle(t)
	for _, f := range readSQLFiles(t) {
		for _, c := range f.cases {
			c.text = inSyntaxOf(majorVersion(t, conn), c.text)
			p := parse(c.text, c.options)
			if len(p.Statements) != 1 || !c.runsOn(majorVersion(t, conn)) {
				continue
			}

			t.Run(filepath.Base(f.path)+"/"+c.title, func(t *testing.T) {
				set := "on"
				if !c.options.StandardConformingStrings {
					set = "off"
				}
				if _, err := conn.Exec(context.Background(), "SET standard_conforming_strings = "+set).ReadAll(); err != nil {
					t.Fatal(err)
				}
				switch s := p.Statements[0]; s.Class {
				case ClassLocal:
					compareLocal(t, conn, c, s.Local)
				}
			})
		}
	}
}

// TestOracleAtRandom is like TestOracle, but with random statements, most of which have a mistake. PostgreSQL also runs
// the rewritten form of each, and must report the same as for the original.
func TestOracleAtRandom(t *testing.T) {
	need.CI(t)
	conn := oracle(t)
	p := newPair(t)
	p.mistakes = true
	seen := map[Class]int{}

	for seed := range int64(4000) {
		c := sqlCase{text: randomStatement(rand.New(rand.NewSource(seed))), options: standard}
		c.text = inSyntaxOf(majorVersion(t, conn), c.text)
		plan := parse(c.text, c.options)
		seen[plan.Class]++
		if plan.Class == ClassLocal {
			compareLocal(t, conn, c, plan.Statements[0].Local)
			c.options.OnServer = true
			plan = parse(c.text, c.options)
		}
		p.compare(t, c, plan)
		if t.Failed() {
			t.Fatalf("seed %d", seed)
		}
	}

	t.Log(seen)
	if seen[ClassLocal] < 300 || seen[ClassRewritten] < 300 || seen[ClassIntercepted] < 50 || seen[ClassNone] > 2000 {
		t.Errorf("statements are not mixed well: %v", seen)
	}
}

func randomStatement(r *rand.Rand) string {
	pick := func(from ...string) string { return from[r.Intn(len(from))] }
	argument := func() string {
		s := pick("'a'", "'b'", "E'\\x41'", "U&'\\043A'", "$$k$$", "'v'", "''", "'a'", "$1", "$2", "$3", "NULL", "7",
			"-1", "1.5", "true", "'12'", "12345678901")
		s = pick("", "", "", "", "", "", "", "", "", "key => ", "value => ", "timeout_ms := ", "\"key\" => ", "Key=>") + s
		return s + pick("", "", "", "", "", "::text", "::varchar", "::int", "::text::varchar")
	}

	call := func() string {
		var args []string
		for range []int{0, 1, 1, 1, 2, 2, 2, 3, 3, 4}[r.Intn(10)] {
			args = append(args, argument())
		}
		blank := pick("", "", " ", "/* é */", "--\n")
		return pick("raftable", "raftable", "RAFTABLE", "public.raftable", "\"raftable\"") + blank +
			"(" + pick("", "", "", "", "", "", "", "", "", "ALL ", "DISTINCT ") + strings.Join(args, ","+blank) + ")" +
			pick("", "", "", "", "", "", "", "", "", "", "", " OVER ()")
	}

	var columns []string
	if r.Intn(2) == 0 {
		for range 1 + r.Intn(3) {
			columns = append(columns, call()+pick("", "", "", " x", " AS \"Y é\"", " key"))
		}
		return "SELECT " + strings.Join(columns, ", ")
	}

	from := pick("raftable()", "raftable()", "raftable('a')", "public.raftable ( )", call()) +
		pick("", "", " r", " AS r", " r(k)", " r(k, v)", " AS r(value, key)", " r(k, k)", " k", " key",
			" r(kex, vale)", " r(x, y, z)")
	for range 1 + r.Intn(2) {
		column := pick("key", "value", "key", "value", "*", "*", "k", "v", "kay", "vales", "raftable", "KEY", "\"KEY\"", "*",
			"r", "kexx", "va", "x", "ключ")
		of := pick("", "", "", "", "", "", "", "r.", "raftable.", "k.")
		if column == word {
			// Omit the qualifier. PostgreSQL may read r.raftable as the call raftable(r), which the proxy does not
			// support.
			of = ""
		}
		columns = append(columns, of+column+pick("", "", "", " AS z"))
	}
	return "SELECT " + strings.Join(columns, ", ") + " FROM " + from
}

// prepare sends Parse and Describe for a query string.
func prepare(conn *pgconn.PgConn, text string, declared []uint32) (*pgconn.StatementDescription, error) {
	return conn.Prepare(context.Background(), "", text, declared)
}

// refusalOf converts a PostgreSQL error to a sqlstate.Error. It returns nil for any other error.
func refusalOf(err error) *sqlstate.Error {
	var e *pgconn.PgError
	if !errors.As(err, &e) {
		return nil
	}
	return &sqlstate.Error{State: e.Code, Message: e.Message, Detail: e.Detail, Hint: e.Hint, Position: int(e.Position)}
}

func compareLocal(t *testing.T, conn *pgconn.PgConn, c sqlCase, l *Local) {
	types, ok := l.ResolveParams(c.declared)
	if !ok {
		// With these parameter types, the proxy lets PostgreSQL run the statement, so there is nothing to compare.
		return
	}

	if i := slices.Index(types, 0); i >= 0 {
		_, err := prepare(conn, c.text, c.declared)
		if got := refusalOf(err); got == nil || got.State != "42P18" ||
			got.Message != fmt.Sprintf("could not determine data type of parameter $%d", i+1) {
			t.Errorf("%s: the type of $%d is open, but PostgreSQL says %v", c.text, i+1, err)
		}
		return
	}

	d, err := prepare(conn, c.text, c.declared)
	if err != nil {
		t.Errorf("preparing %s in PostgreSQL: %v", c.text, err)
		return
	}
	if diff := cmp.Diff(slices.Concat([]uint32{}, d.ParamOIDs), slices.Concat([]uint32{}, types)); diff != "" {
		t.Errorf("%s: parameter types of PostgreSQL (-) and ours (+) differ:\n%s", c.text, diff)
	}

	oids := map[Op]uint32{OpGet: 25, OpListRecord: 2249, OpKey: 1043, OpValue: 25}
	var got, want []string
	for _, f := range d.Fields {
		want = append(want, fmt.Sprintf("%s %d", f.Name, f.DataTypeOID))
	}
	for _, col := range l.Columns {
		oid := oids[col.Op]
		if col.Op.Writes() {
			oid, _ = col.Result.Type(col.Op)
		}
		got = append(got, fmt.Sprintf("%s %d", col.Name, oid))
	}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("%s: columns of PostgreSQL (-) and ours (+) differ:\n%s", c.text, diff)
	}

	if len(types) == 0 {
		compareRows(t, conn, c, l)
	}
}

// compareRows runs a statement in PostgreSQL and on a map, and compares the results.
func compareRows(t *testing.T, conn *pgconn.PgConn, c sqlCase, l *Local) {
	table := map[string]string{"a": "1", "b": "", "A": "x y", "k": "v", "ключ": "(,\"\\"}
	if slices.ContainsFunc(l.Columns, func(col Column) bool {
		return (col.Op == OpSet && col.Args[0].Null) || col.Op == OpLease || col.Op == OpAdd
	}) {
		// Skip the statement. The reference functions cannot set a NULL key, and evaluate does not implement
		// raftable_lease() or raftable_add().
		return
	}

	results, err := conn.Exec(context.Background(), fillSQL(table)).ReadAll()
	if err == nil {
		results, err = conn.Exec(context.Background(), c.text).ReadAll()
	}
	if err != nil {
		t.Errorf("running %s in PostgreSQL: %v", c.text, err)
		return
	}

	var want []string
	for _, row := range results[len(results)-1].Rows {
		want = append(want, showRow(row))
	}
	if diff := cmp.Diff(want, evaluate(l, table)); diff != "" {
		t.Errorf("%s: rows of PostgreSQL (-) and ours (+) differ:\n%s", c.text, diff)
	}

	results, err = conn.Exec(context.Background(), "SELECT key, value FROM harness.rows").ReadAll()
	if err != nil {
		t.Fatal(err)
	}
	after := map[string]string{}
	for _, row := range results[0].Rows {
		after[string(row[0])] = string(row[1])
	}
	if diff := cmp.Diff(after, table); diff != "" {
		t.Errorf("%s: table of PostgreSQL (-) and ours (+) differ afterwards:\n%s", c.text, diff)
	}
}

// fillSQL returns SQL that replaces the rows of the reference table.
func fillSQL(table map[string]string) string {
	var keys, values []string
	for k, v := range table {
		keys = append(keys, Quote(&k))
		values = append(values, Quote(&v))
	}
	return fmt.Sprintf("SELECT harness.fill(ARRAY[%s]::text[], ARRAY[%s]::text[])",
		strings.Join(keys, ", "), strings.Join(values, ", "))
}

func showRow(row [][]byte) string {
	var s []string
	for _, v := range row {
		if v == nil {
			s = append(s, "NULL")
		} else {
			s = append(s, fmt.Sprintf("%q", v))
		}
	}
	return strings.Join(s, " ")
}

// evaluate is a reference implementation for a statement without parameters that the proxy answers itself. It runs the
// statement on a map, and returns its rows. If several output columns list the table, they advance together by one
// entry per row, and the statement's sets run once for each row.
func evaluate(l *Local, table map[string]string) (rows []string) {
	if l.From {
		for _, k := range slices.Sorted(maps.Keys(table)) {
			var row [][]byte
			for _, col := range l.Columns {
				row = append(row, []byte(map[Op]string{OpKey: k, OpValue: table[k]}[col.Op]))
			}
			rows = append(rows, showRow(row))
		}
		return rows
	}

	lists := make([][]string, len(l.Columns))
	// Gets read this copy, because a get does not see the keys that its own statement sets.
	before := maps.Clone(table)
	for n := 0; ; n++ {
		var row [][]byte
		more := false
		for i, col := range l.Columns {
			var v []byte
			switch key := ""; col.Op {
			case OpListRecord:
				if n == 0 {
					lists[i] = records(before)
				}
				if n < len(lists[i]) {
					v = []byte(lists[i][n])
					more = true
				}
			case OpGet:
				key = col.Args[0].Value
				if value, ok := before[key]; ok && !col.Args[0].Null {
					v = []byte(value)
				}
			case OpSet:
				key = col.Args[0].Value
				v = []byte{}
				table[key] = col.Args[1].Value
				if col.Args[1].Null {
					delete(table, key)
				}
			case OpCompareAndSet:
				now, there := table[col.Args[0].Value]
				v = []byte("f")
				if there != col.Args[1].Null && now == col.Args[1].Value {
					v = []byte("t")
					table[col.Args[0].Value] = col.Args[2].Value
					if col.Args[2].Null {
						delete(table, col.Args[0].Value)
					}
				}
			}
			row = append(row, v)
		}

		hasLists := slices.ContainsFunc(l.Columns, func(c Column) bool { return c.Op == OpListRecord })
		if hasLists && !more {
			return rows
		}
		rows = append(rows, showRow(row))
		if !hasLists {
			return rows
		}
	}
}

func records(table map[string]string) (out []string) {
	quote := func(s string) string {
		if s == "" || strings.ContainsAny(s, "\"\\(), \t\n") {
			return `"` + strings.NewReplacer(`"`, `""`, `\`, `\\`).Replace(s) + `"`
		}
		return s
	}
	for _, k := range slices.Sorted(maps.Keys(table)) {
		out = append(out, "("+quote(k)+","+quote(table[k])+")")
	}
	return out
}
