package compat

import (
	"fmt"
	"maps"
	"os/exec"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/poll"
)

// driver is a client program in testdata that uses one driver. It prints "ok NAME" for each successful check,
// and "version …" once. It exits with an error at the first check that fails.
type driver struct {
	name     string
	packages string     // Debian packages to install
	probe    []string   // a command that succeeds where the driver is installed
	build    []string   // a command that builds the program in the directory {}; nil if this is not necessary
	run      []string   // the command that runs the program; relative paths are below testdata
	checks   []string   // checks in addition to everyChecks
	rows     [][]string // keys and values that the checks set, in addition to everyRows
	bmpOnly  bool       // the driver does not support characters beyond U+FFFF
}

// everyChecks are the checks that every program runs.
var everyChecks = []string{
	"connect", "simple", "parameters", "null", "numbers", "empty", "unicode", "transaction", "error", "list", "elsewhere",
	"sizes",
}

// mixedSizes are the value sizes for the "sizes" check, which reads ten rows of each size. The programs get them in the
// SIZES environment variable. Some bugs show only while a driver's read buffer is still small, and large values make it
// grow. So this check runs before the others, and the largest sizes come last.
var mixedSizes = []int{1, 900, 5000, 40, 1700, 7000, 2500, 3300, 300, 4100, 6100, 8192, 16384, 3, 70000, 500000}

// sizesQuery is the query that the Go drivers use for the "sizes" check.
const sizesQuery = "SELECT repeat('x', $1::int) FROM generate_series(1, 10)"

// checkSizes checks that a Go driver reads ten rows of each size in mixedSizes intact. The read function runs
// sizesQuery for one size.
func checkSizes(t *testing.T, read func(size int) ([]string, error)) {
	t.Helper()
	for _, size := range mixedSizes {
		got, err := read(size)
		if err != nil || !slices.Equal(got, slices.Repeat([]string{strings.Repeat("x", size)}, 10)) {
			t.Fatalf("want 10 rows of %d bytes, got %.20q and the error %v", size, got, err)
		}
	}
}

const (
	unicodeKey   = "ключ 🔑 'é' \\x \"q\""
	unicodeValue = "значение 🗝\t'ü' \\ \"x\"\nend $1 ? :a %s"
)

// everyRows returns the rows that every program leaves in the table.
func everyRows() map[string]string {
	rows := map[string]string{
		"simple": `it's \o/`, "empty": "", unicodeKey: unicodeValue, strings.Repeat("🔑", 512): "512",
		"kept": "rollback or not", "row 1": "SET", "row 2": "SET",
	}
	for i := range 50 {
		rows[fmt.Sprintf("n%02d", i)] = fmt.Sprintf("value %02d", i)
	}
	return rows
}

// toBMP replaces characters beyond U+FFFF by a snowman.
func toBMP(rows map[string]string) map[string]string {
	snowman := func(r rune) rune {
		if r > 0xffff {
			return '☃'
		}
		return r
	}
	out := map[string]string{}
	for key, value := range rows {
		out[strings.Map(snowman, key)] = strings.Map(snowman, value)
	}
	return out
}

const python = "/usr/bin/python3" // Debian's Python, which can import the python3-* packages

var drivers = []driver{
	{
		name: "psycopg2", packages: "python3-psycopg2",
		probe: []string{python, "-c", "import psycopg2"}, run: []string{python, "-B", "python/with_psycopg2.py"},
		checks: []string{"cursor", "batch", "copy", "cancel", "notify", "listen", "coordination"},
		rows:   [][]string{{"batch", "19"}},
	},
	{
		name: "psycopg 3", packages: "python3-psycopg",
		probe: []string{python, "-c", "import psycopg"}, run: []string{python, "-B", "python/with_psycopg3.py"},
		checks: []string{"binary", "cursor", "batch", "copy", "cancel", "notice", "notify", "listen", "coordination"},
		rows:   [][]string{{"batch", "pipeline"}, {"binary", "bïnär"}},
	},
	{
		name: "ODBC", packages: "odbc-postgresql unixodbc python3-pyodbc",
		probe:  []string{python, "-c", odbcProbe},
		run:    []string{python, "-B", "python/with_pyodbc.py"},
		checks: []string{"cursor", "batch", "cancel"}, rows: [][]string{{"batch", "19"}},
	},
	{
		name: "DBD::Pg", packages: "libdbd-pg-perl",
		probe: []string{"perl", "-MDBD::Pg", "-e", "1"}, run: []string{"perl", "perl/dbdpg.pl"},
		checks: []string{"batch", "copy", "cancel", "notify"}, rows: [][]string{{"batch", "19"}},
	},
	{
		name: "ruby-pg", packages: "ruby-pg",
		probe: []string{"/usr/bin/ruby", "-rpg", "-e", "1"}, run: []string{"/usr/bin/ruby", "ruby/pg.rb"},
		checks: []string{"binary", "batch", "copy", "cancel", "notify"},
		rows:   [][]string{{"batch", "1"}, {"binary", "bïnär"}},
	},
	{
		name: "PHP", packages: "php-cli php-pgsql",
		probe: []string{"php", "-r", "exit(extension_loaded('pdo_pgsql') && extension_loaded('pgsql') ? 0 : 1);"},
		run:   []string{"php", "php/pdo.php"}, checks: []string{"cursor", "batch", "copy", "cancel", "notify"},
		rows: [][]string{{"batch", "3"}},
	},
	{
		name: "node-postgres", packages: "nodejs node-pg",
		probe: []string{"env", nodePath, "node", "-e", "require('pg'), require('pg-cursor')"},
		run:   []string{"env", nodePath, "node", "node/nodepg.js"}, checks: []string{
			"binary", "cursor", "batch", "cancel", "notify", "listen", "coordination",
		},
		rows: [][]string{{"batch", "2"}, {"binary", "bïnär"}},
	},
	{
		name: "JDBC", packages: "default-jdk-headless libpostgresql-jdbc-java",
		probe: []string{"sh", "-c", "command -v javac && test -e " + jdbc},
		build: []string{"javac", "-encoding", "UTF-8", "-cp", jdbc, "-d", "{}", "java/Jdbc.java"},
		run:   []string{"java", "-Xshare:auto", "-XX:TieredStopAtLevel=1", "-cp", "{}:" + jdbc, "Jdbc"},
		checks: []string{
			"binary", "fetch size", "batch", "copy", "cancel", "notify", "listen", "coordination", "simple mode",
		},
		rows: [][]string{{"batch", "2"}},
	},
	{
		name: "tdbc", packages: "tcl8.6 tcl8.6-tdbc-postgres",
		probe: []string{"sh", "-c", "! echo 'package require tdbc::postgres' | tclsh8.6 2>&1 | grep ."},
		run:   []string{"tclsh8.6", "-encoding", "utf-8", "tcl/tdbc.tcl"}, bmpOnly: true,
	},
	{
		name: "libpq", packages: "gcc libc6-dev libpq-dev",
		probe: []string{"sh", "-c", "command -v gcc && pg_config --includedir | xargs -I DIR test -e DIR/libpq-fe.h"},
		build: []string{"sh", "-c", "gcc -Wall -Wextra -Werror -O1 -I$(pg_config --includedir) -o {}/libpq c/libpq.c -lpq"},
		run:   []string{"{}/libpq"}, checks: []string{"binary", "single row", "pipeline", "copy", "cancel", "notify"},
		rows: [][]string{{"batch", "19"}, {"binary", "bïnär"}},
	},
}

const (
	// nodePath finds Debian's modules, or those that npm installed for node/package.json.
	nodePath  = "NODE_PATH=/usr/share/nodejs:node/node_modules"
	jdbc      = "/usr/share/java/postgresql.jar"
	odbcProbe = "import pyodbc, sys; sys.exit('PostgreSQL Unicode' not in pyodbc.drivers())"
)

func (w *world) testDriver(t *testing.T, d driver) {
	needDriver(t, d.packages, d.probe...)
	w.clear(t)

	dir := t.TempDir()
	in := func(args []string) (out []string) {
		for _, a := range args {
			out = append(out, strings.ReplaceAll(a, "{}", dir))
		}
		return out
	}

	if d.build != nil {
		w.program(t, nil, in(d.build)...)
	}
	sizes := "SIZES=" + strings.Trim(fmt.Sprint(mixedSizes), "[]")
	out := w.program(t, append(w.through(), sizes), in(d.run)...)

	var got []string
	for line := range strings.Lines(out) {
		if name, ok := strings.CutPrefix(line, "ok "); ok {
			got = append(got, strings.TrimSpace(name))
		} else if strings.HasPrefix(line, "version ") {
			t.Log(strings.TrimSpace(line))
		}
	}
	if want := slices.Concat(everyChecks, d.checks); !slices.Equal(slices.Sorted(slices.Values(got)),
		slices.Sorted(slices.Values(want))) {
		t.Errorf("successful checks:\n%q\nwant\n%q\noutput:\n%s", got, want, out)
	}

	want := everyRows()
	if d.bmpOnly {
		want = toBMP(want)
	}
	for _, row := range d.rows {
		want[row[0]] = row[1]
	}
	if rows := w.rows(t); !maps.Equal(rows, want) {
		t.Errorf("the table contains\n%q\nwant\n%q", rows, want)
	}
	w.idle(t)
}

// idle waits until the sessions of all finished programs have ended.
func (w *world) idle(t *testing.T) {
	t.Helper()
	poll.Until(t, "all sessions ended", func() bool { return w.proxy.Sessions() == 0 })
}

// needDriver runs a probe command to see whether a driver is installed. If the probe fails, need.Installed ends the
// test and names the Debian packages.
func needDriver(t *testing.T, packages string, probe ...string) {
	t.Helper()
	cmd := exec.Command(probe[0], probe[1:]...)
	cmd.Dir = "testdata"
	if out, err := cmd.CombinedOutput(); err != nil {
		need.Installed(t, fmt.Errorf("the Debian packages %s: %w\n%s", packages, err, out))
	}
}

// program runs a program in testdata and returns its standard output.
func (w *world) program(t *testing.T, env []string, args ...string) string {
	t.Helper()
	out, errs, err := w.attempt(t, env, "", args...)
	if err != nil {
		t.Fatalf("%q failed: %v\n%s\n%s", args, err, out, errs)
	}
	return out
}

// attempt is like program, but returns the error and both outputs instead of failing the test.
func (w *world) attempt(t *testing.T, env []string, stdin string, args ...string) (out, errs string, err error) {
	t.Helper()
	var stdout, stderr strings.Builder
	cmd := exec.Command(args[0], args[1:]...)
	cmd.Dir = "testdata"
	cmd.Env = env
	cmd.Stdin = strings.NewReader(stdin)
	cmd.Stdout = &stdout
	cmd.Stderr = &stderr

	if err := cmd.Start(); err != nil {
		return "", "", err
	}
	timer := time.AfterFunc(runLimit, func() { _ = cmd.Process.Kill() })
	defer timer.Stop()
	err = cmd.Wait()
	return stdout.String(), stderr.String(), err
}
