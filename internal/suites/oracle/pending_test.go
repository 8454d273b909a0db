package oracle

import (
	"flag"
	"maps"
	"os"
	"slices"
	"strings"
	"testing"
)

var setPending = flag.Bool("oracle.pending", false, "write the failures to testdata/sql/oracle/pending.txt")

const pendingFile = "../../../testdata/sql/oracle/pending.txt"

// readPending returns the names of cases and tests with known failures.
func readPending(t *testing.T) map[string]bool {
	t.Helper()
	b, err := os.ReadFile(pendingFile)
	if err != nil {
		t.Fatal(err)
	}
	pending := map[string]bool{}
	for line := range strings.Lines(string(b)) {
		line = strings.TrimSpace(line)
		if line != "" && line[0] != '#' {
			pending[line] = true
		}
	}
	return pending
}

func writePending(t *testing.T, pending map[string]bool) {
	t.Helper()
	text := "# Cases and tests in which the proxy is not yet what it should be, one a line. See README.md.\n"
	for _, name := range slices.Sorted(maps.Keys(pending)) {
		text += name + "\n"
	}
	if err := os.WriteFile(pendingFile, []byte(text), 0o644); err != nil {
		t.Fatal(err)
	}
}

// reportResult fails the test if wrong is not nil and the failure is not known, or if a known failure no
// longer occurs. It reports whether the test has a known failure.
func reportResult(t *testing.T, name string, wrong error) (known bool) {
	t.Helper()
	pending := readPending(t)
	switch {
	case *self:
		if wrong != nil {
			t.Error(wrong)
		}
		return false
	case *setPending && pending[name] != (wrong != nil):
		pending[name] = true
		if wrong == nil {
			delete(pending, name)
		}
		writePending(t, pending)
	case pending[name] && wrong == nil:
		t.Errorf("the test passes: remove it from %s", pendingFile)
	}
	switch {
	case wrong != nil && (pending[name] || *setPending):
		t.Logf("known failure:\n%v", wrong)
		return true
	case wrong != nil:
		t.Error(wrong)
	}
	return false
}
