package oracle

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/raftproxy/raftproxy/internal/testing/need"
)

// language is a language other than English for PostgreSQL's messages. Most machines with a PostgreSQL of
// their distribution have it.
const language = "de_DE.UTF-8"

// TestLanguage runs the cases with errors or notices on a server that translates its messages.
func TestLanguage(t *testing.T) {
	need.CI(t)

	// For messages only the name of a locale matters, not its contents, so any other locale can be used under
	// this name.
	const source = "/usr/lib/locale/C.utf8"
	_, err := os.Stat(source)
	need.Installed(t, err)
	places, err := os.MkdirTemp("", "locales")
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = os.RemoveAll(places) }()
	if err := errors.Join(os.Chmod(places, 0o755), os.Symlink(source, filepath.Join(places, language))); err != nil {
		t.Fatal(err)
	}
	t.Setenv("LOCPATH", places)

	w, err := newWorld()
	if err != nil {
		t.Fatal(err)
	}
	defer w.end()

	for _, s := range []*side{w.plain, w.behind} {
		if _, err := s.ask("ALTER DATABASE " + s.database + " SET lc_messages = '" + language + "'"); err != nil {
			t.Fatal(err)
		}
	}
	_, err = w.plain.ask("SET lc_messages = '" + language + "'; SELECT 1/0")
	if !strings.Contains(err.Error(), "Division durch Null") {
		need.Installed(t, fmt.Errorf("PostgreSQL has no messages for %s: %w", language, err))
	}

	says := func(s *step) bool {
		return !s.ours && slices.ContainsFunc(s.want, func(line string) bool { return line[0] == 'E' || line[0] == 'N' })
	}

	for _, f := range readCaseFiles(t) {
		if w.version < f.since {
			continue
		}
		if err := w.build(f.setup); err != nil {
			t.Fatalf("%s: setup: %v", f.name, err)
		}
		for _, c := range f.casesFor(w.version) {
			if !slices.ContainsFunc(c.steps, says) {
				continue
			}
			t.Run(f.name+"/"+c.title, func(t *testing.T) {
				for _, mode := range modesOf(c)[:min(2, len(modesOf(c)))] {
					if _, err := w.runWith(f, c, mode, inLanguage); err != nil {
						t.Errorf("in mode %s: %v", mode, err)
					}
				}
			})
		}
	}
}

// inLanguage reduces an error of the proxy itself, which is in English, to its SQLSTATE. It removes the
// contexts of the oracle's functions.
func inLanguage(want, said []string) ([]string, []string) {
	want, said = slices.Clone(want), slices.Clone(said)
	for i := range min(len(want), len(said)) {
		if strings.HasPrefix(said[i], `E S="ERROR" C=`) {
			want[i], said[i] = state.FindString(want[i]), state.FindString(said[i])
		}
		want[i] = oraclesContext.ReplaceAllString(want[i], "")
	}
	return want, said
}

var (
	state          = regexp.MustCompile(`C="\w+"`)
	oraclesContext = regexp.MustCompile(` W="[^"]*(raftable\(|harness\.)[^"]*"`)
)
