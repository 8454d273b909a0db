package need

import (
	"flag"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
)

// level is a value of TEST_LEVEL.
type level string

const (
	quick level = "quick"
	ci    level = "ci"
	night level = "night"
)

// runLevel returns the level of this run. It panics on a misspelled level, which must not test less than intended.
func runLevel() level {
	var flags []string
	flag.Visit(func(f *flag.Flag) { flags = append(flags, f.Name) })
	l, err := chooseLevel(testing.Short(), level(os.Getenv("TEST_LEVEL")), flags)
	if err != nil {
		panic(err)
	}
	return l
}

// chooseLevel returns the level for -short, TEST_LEVEL and the names of the given flags, in this order of precedence.
func chooseLevel(short bool, requested level, flags []string) (level, error) {
	switch {
	case !slices.Contains([]level{"", quick, ci, night}, requested):
		return "", fmt.Errorf("TEST_LEVEL is %q, but must be quick, ci or night", requested)
	case short:
		return quick, nil
	case requested != "":
		return requested, nil
	case slices.ContainsFunc(flags, asksForTests):
		return night, nil
	}
	return quick, nil
}

// asksForTests reports whether a flag selects tests, like -run, or configures them, like -cluster.rounds. Those tests
// must be neither skipped nor reduced.
func asksForTests(name string) bool {
	isPackageFlag := !strings.HasPrefix(name, "test.")
	return isPackageFlag || name == "test.run" || name == "test.bench" || name == "test.fuzz"
}

func howToRun(l level) string {
	return fmt.Sprintf("To run it, set TEST_LEVEL=%s and omit -short", l)
}
