package sqlrewrite

import (
	"fmt"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"
)

// statementShape is a template for a statement that repeats a unit until it has n calls. % in a unit stands for the
// unit's number.
type statementShape struct{ name, before, unit, between, after string }

var shapes = []statementShape{
	{"columns", "SELECT ", "upper(raftable('k%'))", ", ", " FROM t"},
	{"columns with names", "SELECT ", "raftable('k%') AS c%", ", ", " FROM t"},
	{"columns, answered here", "", "SELECT raftable('k%')" + strings.Repeat(", raftable('k%')", 999), "; ", ""},
	{"IN list", "SELECT 1 WHERE 'a' IN (", "raftable('k%')", ", ", ")"},
	{"IN list of a column", "SELECT 1 FROM t WHERE a IN (", "raftable('k%')", ", ", ")"},
	{"IN list with casts", "SELECT 1 FROM t WHERE a IN (", "raftable('k%')::int", ", ", ")"},
	{"AND", "SELECT 1 WHERE ", "raftable('k%') IS NULL", " AND ", ""},
	{"AND, columns", "SELECT 1 FROM t WHERE ", "a <> raftable('k%')", " AND ", ""},
	{"OR, columns", "SELECT 1 FROM t WHERE ", "a = raftable('k%')", " OR ", ""},
	{"arms of CASE", "SELECT CASE ", "WHEN a = '%' THEN raftable('k%')", " ", " END FROM t"},
	{"conditions of CASE", "SELECT CASE ", "WHEN raftable('k%') = a THEN 1", " ", " END FROM t"},
	{"arguments of a function", "SELECT coalesce(", "raftable('k%')", ", ", ")"},
	{"array", "SELECT ARRAY[", "raftable('k%')", ", ", "]"},
	{"row", "SELECT ROW(", "raftable('k%')", ", ", ") = b FROM t"},
	{"concatenations", "SELECT ", "'a'" + strings.Repeat(" || raftable('k%')", 100), ", ", ""},
	{"keys of keys", "SELECT ", strings.Repeat("raftable(", 100) + "'k%'" + strings.Repeat(")", 100), ", ", ""},
	{"under 200 functions", "SELECT " + strings.Repeat("f(", 200), "g(raftable('k%'))", ", ", strings.Repeat(")", 200)},
	{"rows of VALUES", "SELECT * FROM (VALUES ", "(%, raftable('k%'))", ", ", ") AS v (a, b)"},
	{"INSERT", "INSERT INTO t VALUES ", "(%, raftable('k%'))", ", ", " ON CONFLICT DO NOTHING"},
	{"UPDATE", "UPDATE t SET ", "c% = raftable('k%')", ", ", " WHERE a = 1"},
	{"UPDATE of many columns", "UPDATE t SET (a" + strings.Repeat(", b", 99) + ") = (SELECT ",
		"raftable('k%')", ", ", ")"},
	{"CTEs", "WITH ", "c% AS (SELECT raftable('k%') AS a)", ", ", " SELECT 1"},
	{"UNION ALL", "SELECT 1", ", (SELECT 1" + strings.Repeat(" UNION ALL SELECT raftable('k%')", 100) + ")", "", ""},
	{"derived tables", "SELECT 1 FROM ", "(SELECT raftable('k%')) AS d%", ", ", ""},
	{"joins", "SELECT 1 FROM ", "(SELECT 1 FROM t" + strings.Repeat(" JOIN t ON a = raftable('k%')", 50) + ") AS d%",
		", ", ""},
	{"sub-selects", "SELECT 1 FROM t WHERE ", "EXISTS (SELECT FROM t WHERE a = raftable('k%'))", " OR ", ""},
	{"functions in FROM", "SELECT 1 FROM ", "raftable('k%') AS f%", ", ", ""},
	{"ROWS FROM", "SELECT 1 FROM ROWS FROM (", "raftable('k%')", ", ", ") AS f"},
	{"lists in FROM", "SELECT 1 FROM ", "raftable() AS f%", ", ", ""},
	{"lists as records", "SELECT ", "(raftable()).key", ", ", ""},
	{"lists in sub-selects", "SELECT ", "(SELECT (raftable()).value LIMIT 1)", ", ", ""},
	{"computed keys", "SELECT ", "raftable('k' || a)", ", ", " FROM t"},
	{"named arguments", "SELECT 1, ", "raftable(key => 'k%')", ", ", ""},
	{"parameters", "SELECT 1, ", "raftable($%)", ", ", ""},
	{"parameters with casts", "SELECT 1, ", "raftable($%::text)", ", ", ""},
	{"sets", "SELECT ", "raftable('k%', a)", ", ", " FROM t"},
	{"sets of parameters", "SELECT 1, ", "raftable($%, $%)", ", ", ""},
	{"sets in CASE", "SELECT CASE ", "WHEN a = '%' THEN raftable('k%', a)", " ", " END FROM t"},
	{"sets with casts", "SELECT ", "raftable('k%', a)::text", ", ", " FROM t"},
	{"sets in a derived table", "SELECT * FROM (SELECT ", "raftable('k%', a) AS c%", ", ", " FROM t) AS d"},
	{"sets in a derived table, by name", "SELECT c1, c2 FROM (SELECT ", "raftable('k%', a) AS c%", ", ", " FROM t) AS d"},
	{"sets in a CTE", "WITH d AS (SELECT ", "raftable('k%', a) AS c%", ", ", " FROM t) SELECT * FROM d"},
	{"gets with a limit", "SELECT 1, ", "raftable('k%', timeout_ms => 500)", ", ", ""},
	{"GROUP BY", "SELECT 1 FROM t GROUP BY ", "raftable('k%')", ", ", ""},
	{"ORDER BY", "SELECT 1 FROM t ORDER BY ", "raftable('k%')", ", ", ""},
	{"statements", "", "SELECT raftable('k%') FROM t", "; ", ""},
	{"statements, answered here", "", "SELECT raftable('k%')", "; ", ""},
}

// of returns the statement with n calls.
func (s *statementShape) of(n int) string {
	var b strings.Builder
	b.WriteString(s.before)
	for i := range n / strings.Count(s.unit, "raftable(") {
		if i > 0 {
			b.WriteString(s.between)
		}
		b.WriteString(strings.ReplaceAll(s.unit, "%", strconv.Itoa(1+i%maxValues)))
	}
	return b.String() + s.after
}

// BenchmarkShapes measures the planning time per call in statements with 1,000, 10,000 and 100,000 calls. If planning
// takes linear time, the three values for a shape are similar.
func BenchmarkShapes(b *testing.B) {
	for i := range shapes {
		b.Run(shapes[i].name, func(b *testing.B) {
			for n := 1000; n <= 100_000; n *= 10 {
				text := shapes[i].of(n)
				start := processorTime(b)
				if p := parse(text, standard); p.Class == ClassNone {
					b.Fatalf("no call found among %d", n)
				}
				took := processorTime(b) - start
				b.ReportMetric(float64(took.Nanoseconds())/float64(n)/1000, fmt.Sprintf("µs/call-of-%d", n))
				if took > 20*time.Second {
					break
				}
			}
			b.ReportMetric(0, "ns/op")
		})
	}
}

// processorTime returns the processor time that the process has used so far, which does not depend on other
// processes.
func processorTime(b testing.TB) time.Duration {
	var u syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &u); err != nil {
		b.Fatal(err)
	}
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}
