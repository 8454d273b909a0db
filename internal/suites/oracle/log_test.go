package oracle

import (
	"bytes"
	"flag"
	"fmt"
	"io"
	"maps"
	"math"
	"math/rand/v2"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/raftproxy/raftproxy/internal/testing/need"
)

var loggedCount = flag.Int("oracle.logged", 100, "number of random queries for TestValuesInLog")

// secret is the value of keys that no statement names. Some of them have the prefix of the grammar's computed keys.
const secret = "unnamed-value"

// logWorld is a world whose server logs errors and their statements, as PostgreSQL does by default.
type logWorld struct {
	*world
	t    *testing.T
	file *caseFile
	log  *os.File
}

func newLogWorld(t *testing.T) *logWorld {
	t.Helper()
	w, err := newWorld("log_min_messages = warning", "log_min_error_statement = error")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(w.end)

	f := &caseFile{setup: grammarSetup, table: maps.Clone(grammarTable)}
	f.table["p/unnamed"] = secret
	f.table["unnamed"] = secret
	if err := w.build(f.setup); err != nil {
		t.Fatal(err)
	}

	log, err := os.Open(w.server.LogFile())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = log.Close() })
	return &logWorld{world: w, t: t, file: f, log: log}
}

// compare runs statements on both sides, and reports a difference.
func (w *logWorld) compare(mode string, ordered bool, texts ...string) {
	w.t.Helper()
	c := &testCase{}
	for _, text := range texts {
		c.steps = append(c.steps, &step{text: text})
	}
	if _, err := w.runRandom(w.file, c, mode, ordered); err != nil {
		w.t.Errorf("%s:\n%s%v", mode, showSteps(c), err)
	}
}

// leaks runs statements through the proxy, of which the last one must fail. It reports whether the server has logged
// the secret in the text of a statement. An error message may quote a value, as that of a failed cast does.
func (w *logWorld) leaks(mode string, texts ...string) bool {
	w.t.Helper()
	if err := w.behind.connect(); err != nil {
		w.t.Fatal(err)
	}
	if err := w.fill(w.file.table, false); err != nil {
		w.t.Fatal(err)
	}
	if _, err := w.log.Seek(0, io.SeekEnd); err != nil {
		w.t.Fatal(err)
	}

	var said []string
	for _, text := range texts {
		said = w.behind.session.playStep(&step{text: text}, mode, nil)
	}
	if codeOf(said) == "ok" {
		w.t.Errorf("%q does not fail", texts)
	}
	if err := w.behind.restore(false); err != nil {
		w.t.Fatal(err)
	}

	logged, err := io.ReadAll(w.log)
	if err != nil {
		w.t.Fatal(err)
	}
	_, statements, _ := bytes.Cut(logged, []byte("STATEMENT:"))
	return bytes.Contains(statements, []byte(secret))
}

// copyLeaks fails a query as a COPY. PostgreSQL only checks the option after the proxy has supplied the values.
func (w *logWorld) copyLeaks(mode, query string) bool {
	w.t.Helper()
	return w.leaks(mode, "COPY ("+query+") TO STDOUT (FORMAT mistyped)")
}

// excuses are the forms of COPY that keep their rows as constants, according to sql-rules.md.
var excuses = map[string]*regexp.Regexp{
	"grouping sets":                        regexp.MustCompile(`ROLLUP|CUBE|GROUPING SETS|GROUP BY \(\)`),
	"volatile or set-returning expression": regexp.MustCompile(`unnest|regexp_split_to_table|either\(|###`),
}

// excusedShare is the expected share of random queries whose COPY has constants with an excuse, rounded up.
const excusedShare = 0.04

// TestValuesInLog fails queries as COPY and EXECUTE, and searches the server's log for a value that they do not name.
// It also checks that the same statements return the oracle's results when they do not fail. The documented exceptions
// may only make up a limited share of the statements.
func TestValuesInLog(t *testing.T) {
	need.CI(t)
	seed := need.Seed(t)
	w := newLogWorld(t)

	for query, wantLeak := range map[string]bool{
		"SELECT * FROM raftable()":                                                          false,
		"SELECT raftable(k) || '' FROM t":                                                   false,
		"SELECT raftable(k), count(*) FROM t GROUP BY raftable(k)":                          false,
		"SELECT upper(raftable(t.k)) FROM t GROUP BY raftable(t.k)":                         false,
		"SELECT raftable(a.k), raftable(b.k) FROM t a, t b ORDER BY 1, 2":                   false,
		"SELECT id FROM t WHERE flag = raftable('p/' || 'a')":                               false,
		"SELECT id FROM t WHERE flag = raftable('p/' || lower(md5('a')))":                   false,
		"SELECT id FROM t WHERE flag = raftable('p/' || '02'::int::varchar)":                false,
		"SELECT upper(raftable(k)) FROM t, generate_series(1, 2) GROUP BY raftable(k)":      false,
		"SELECT raftable(k) FROM t WHERE k = raftable('p/' || current_user)":                false,
		"SELECT count(*) FROM t WHERE raftable(k) <> '' GROUP BY ROLLUP (flag)":             false,
		"SELECT raftable(k), count(*) FROM t GROUP BY ROLLUP (raftable(k))":                 true,
		"SELECT upper(raftable(t.keys)), count(*) FROM t GROUP BY raftable(t.keys)":         true,
		"SELECT upper(raftable(k ### flag)), count(*) FROM t GROUP BY raftable(k ### flag)": true,
	} {
		for _, mode := range allModes[:4] {
			w.compare(mode, false, "COPY ("+query+") TO STDOUT")
			if leaks := w.copyLeaks(mode, query); leaks != wantLeak {
				t.Errorf("%s, %s: the value is logged: %t, want %t", query, mode, leaks, wantLeak)
			}
		}
	}

	n := *loggedCount
	excused := map[string]int{}
	total := 0
	for i := 0; i < n && !t.Failed(); i++ {
		g := &grammar{r: rand.New(rand.NewPCG(seed, uint64(i))), noParams: true}
		query, ordered := g.query(g.r.IntN(4))
		mode := allModes[g.r.IntN(4)]

		prepare := "PREPARE p (int) AS " + query
		w.compare(mode, ordered, "COPY ("+query+") TO STDOUT", prepare, "EXECUTE p(1)")
		if w.leaks(mode, prepare, "EXECUTE p(1 / 0)") {
			t.Errorf("%s: the log has the value after an EXECUTE of %s", mode, query)
		}
		if !w.copyLeaks(mode, query) {
			continue
		}

		names := slices.Sorted(maps.Keys(excuses))
		names = slices.DeleteFunc(names, func(name string) bool { return !excuses[name].MatchString(query) })
		if len(names) == 0 {
			t.Errorf("%s: the log has the value after a COPY of %s", mode, query)
		}
		excused[strings.Join(names, ", ")]++
		total++
	}

	report := fmt.Sprintf("%d of %d COPY statements have constants: %v", total, n, excused)
	t.Log(report)
	expected := excusedShare * float64(n)
	if deviation := math.Sqrt(expected); float64(total) > expected+3*deviation {
		t.Errorf("too many: %s", report)
	}
}
