// Package need decides whether a test runs, and how much it tests. It marks each test that does less in short mode, so
// that CI repeats only those tests without -short. Tests use it instead of testing.Short.
package need

import (
	"os"
	"os/exec"
	"testing"
)

// ShortAttr is the attribute of a test that has done less than it does without -short.
const ShortAttr = "short"

// Short reports whether the tests run in short mode. If so, the caller does only a part of its work.
func Short(t testing.TB) bool {
	if testing.Short() {
		t.Attr(ShortAttr, "true")
	}
	return testing.Short()
}

// Time skips a test in short mode.
func Time(t testing.TB) {
	t.Helper()
	if Short(t) {
		t.Skip("takes long")
	}
}

// Quick reports whether the tests run in short mode outside CI.
func Quick() bool { return testing.Short() && os.Getenv("CI") != "true" }

// Patience skips a test if Quick reports true. Unlike Time, it leaves the test in CI's short runs, including those with
// the race detector.
func Patience(t testing.TB) {
	t.Helper()
	if Quick() {
		t.Skip("takes long")
	}
}

// Installed ends a test if err is not nil, which means that a tool is missing. In CI, which installs all tools, the
// test fails, except in short mode: "make test" installs only PostgreSQL. Elsewhere the test is skipped.
func Installed(t testing.TB, err error) {
	t.Helper()
	switch {
	case err == nil:
	case os.Getenv("CI") == "true" && !Short(t):
		t.Fatalf("a tool is missing: %v", err)
	default:
		t.Skipf(`a tool is missing, and "make setup" installs it: %v`, err)
	}
}

// Program returns the path of a program. If the program is not in PATH, the test ends as with Installed.
func Program(t testing.TB, name string) string {
	t.Helper()
	path, err := exec.LookPath(name)
	Installed(t, err)
	return path
}
