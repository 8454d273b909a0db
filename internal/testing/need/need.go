// Package need decides whether a test runs, and how much it tests. Each test has one of three levels, and a run
// includes the levels below its own:
//
//	level  the test calls    the run
//	quick  nothing           go test
//	CI     CI or CIWithRace  TEST_LEVEL=ci go test
//	night  Night             TEST_LEVEL=night go test
//
// Without TEST_LEVEL, a run that asks for particular tests has the night level; see chooseLevel. A test that does more
// in a higher run chooses its size with BelowCI or BelowNight.
package need

import (
	"os"
	"os/exec"
	"testing"
)

// RepeatAttr marks a test that the quick run has skipped or reduced. CI repeats only these tests at its own level.
const RepeatAttr = "repeat"

// BelowCI reports whether this is a quick run. If so, the caller does only a part of its work.
func BelowCI(t testing.TB) bool {
	isQuick := runLevel() == quick
	if isQuick {
		t.Attr(RepeatAttr, "true")
	}
	return isQuick
}

// BelowNight reports whether this is a quick run or a run at the CI level. If so, the caller runs a small form that
// still checks its property.
func BelowNight() bool { return runLevel() != night }

// CI assigns a test to the CI level.
func CI(t testing.TB) {
	t.Helper()
	if BelowCI(t) {
		t.Skip("needs the CI level. " + howToRun(ci))
	}
}

// CIWithRace is like CI, and also adds the test to the quick tests that "make test-race" runs.
func CIWithRace(t testing.TB) {
	t.Helper()
	if !Race {
		CI(t)
	}
}

// Night assigns a test to the night level. The reason says why it has no small form.
func Night(t testing.TB, reason string) {
	t.Helper()
	if BelowNight() {
		t.Skip("needs the night level: " + reason + ". " + howToRun(night))
	}
}

// Installed ends a test if err is not nil, which means that a tool is missing. In CI, which installs all tools, the
// test fails, except in a quick run: "make test" installs only PostgreSQL. Elsewhere the test is skipped.
func Installed(t testing.TB, err error) {
	t.Helper()
	switch {
	case err == nil:
	case os.Getenv("CI") == "true" && !BelowCI(t):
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
