package extension

import (
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/raftproxy/raftproxy/sqlrewrite"
)

func isLock(function string) bool { return strings.HasSuffix(function, "_lock") }

// writes returns the names of the proxy's functions that change the table.
func writes() []string { return slices.DeleteFunc(sqlrewrite.WritingFunctions(), isLock) }

// sources returns the text of the files that match a pattern, which is relative to the root of the repository.
func sources(t *testing.T, pattern string) string {
	t.Helper()
	paths, err := filepath.Glob("../../../" + pattern)
	if err != nil || len(paths) == 0 {
		t.Fatalf("no file matches %s: %v", pattern, err)
	}

	var all []byte
	for _, path := range paths {
		text, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		all = append(all, text...)
	}
	return string(all)
}

// TestListsOfFunctions checks that no hand-written list of functions, in the SQL scripts, client libraries, man page or
// tests, omits a function from the proxy's catalogue.
func TestListsOfFunctions(t *testing.T) {
	all := sqlrewrite.WritingFunctions()
	locks := slices.DeleteFunc(slices.Clone(all), func(name string) bool { return !isLock(name) })
	onCommit := []string{"raftable_on_commit", "raftable_expiring_on_commit"}
	plainOrOnCommit := append([]string{"raftable"}, onCommit...)

	for _, list := range []struct {
		files, before, after string // the files must contain before+name+after for each name
		names, except        []string
	}{
		{"extension/*.sql", "CREATE FUNCTION ", "(", all, nil},
		{"cmd/raftproxy/companion.sql", "CREATE OR REPLACE FUNCTION ", "(", writes(), onCommit},
		// companion.sql also has a list of the functions that copy the privileges of an older function when they are
		// created. That list must be complete too.
		{"cmd/raftproxy/companion.sql", "\t('", "(", writes(), plainOrOnCommit},
		{"client/functions.go", `t.function(ctx, "`, `"`, writes(), plainOrOnCommit},
		{"capi/calls.c", `"`, `",`, locks, nil},
		{"capi/calls.c", `"`, `_checked",`, locks, nil},
		{"capi/raftable.h", " ", "", all, onCommit},
		{"capi/raftable.3", ".TP\n.BR ", " ", all, plainOrOnCommit},
		{"internal/suites/extension/agree_test.go", `{"`, "(%s)", all, nil},
		{"internal/suites/extension/writers_test.go", `PERFORM `, "(", all, nil},
	} {
		text := sources(t, list.files)
		for _, name := range list.names {
			if want := list.before + name + list.after; !slices.Contains(list.except, name) && !strings.Contains(text, want) {
				t.Errorf("%s does not contain %q", list.files, want)
			}
		}
	}

	// The C and Go clients each have a list of the functions that change no key. If the connection is lost during such
	// a call, their error says that nothing was set. No writing function may be in those lists.
	for _, name := range writes() {
		if strings.Contains(sources(t, "capi/calls.c"), `"`+name+`",`) {
			t.Errorf("capi/calls.c says that %s changes nothing", name)
		}
		if strings.Contains(sources(t, "client/functions.go"), `[]byte("`+name+`")`) {
			t.Errorf("client/functions.go says that %s changes nothing", name)
		}
	}
}

// TestDocumentedPrivileges checks that every GRANT and REVOKE statement for the functions in the manual names all
// writing functions.
func TestDocumentedPrivileges(t *testing.T) {
	statement := regexp.MustCompile("(GRANT|REVOKE) EXECUTE ON FUNCTION raftable[^;`]*")
	for _, sql := range statement.FindAllString(sources(t, "docs/*.md"), -1) {
		named := regexp.MustCompile(`raftable\w*`).FindAllString(sql, -1)
		for _, name := range writes() {
			if name != "raftable" && !slices.Contains(named, name) { // a repair assumes that raftable() is restricted
				t.Errorf("this statement omits %s: %s", name, sql)
			}
		}
	}
}
