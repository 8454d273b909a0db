package proxy

import (
	"strings"
	"testing"

	"github.com/rs/zerolog"
)

// lineChannel receives the lines of a log.
type lineChannel chan string

func (lines lineChannel) Write(line []byte) (int, error) {
	lines <- string(line)
	return len(line), nil
}

func TestLogOfManyKeys(t *testing.T) {
	t.Parallel()
	const grows, large = "will send more keys", "sends many keys"
	for name, c := range map[string]struct {
		keys         int
		sql, message string
	}{
		"prefix of a column": {0, "SELECT raftable('secret/' || name)::int + 4711 FROM users /* secret */", grows},
		"whole list":         {0, "SELECT count(*) FROM raftable() WHERE value <> $x$secret$x$ || E'secret'", grows},
		"behind a condition": {0, "SELECT coalesce(NULL, raftable(md5('secret')))", grows},
		"a get and a list":   {0, "SELECT raftable(key)::text, 1, 2, 3, 4, 5, 6, 7, 8, 9 FROM raftable()", grows},
		"volatile and small": {0, "SELECT raftable(volatile_key('secret'))::int", ""},
		"volatile and large": {1000, "SELECT raftable(volatile_key('secret'))::int", large},
		"hashed key":         {1000, "SELECT raftable('rate/' || md5('secret'))::int", ""},
		"output column":      {1000, "SELECT raftable(volatile_key(name)) FROM users", ""},
	} {
		t.Run(name, func(t *testing.T) {
			lines := make(lineChannel, 100)
			s := newSpellingSession(t, Config{Logger: zerolog.New(lines).Level(zerolog.InfoLevel)}, c.keys)
			s.run(c.sql)
			s.run(strings.ReplaceAll(c.sql, "secret", "another secret"))

			var logged []string
			for len(lines) > 0 {
				if line := <-lines; strings.Contains(line, "keys to PostgreSQL") {
					logged = append(logged, line)
				}
			}
			if want := min(len(c.message), 1); len(logged) != want {
				t.Fatalf("the log has %q, want %d lines about keys", logged, want)
			}

			for _, line := range logged {
				hasAll := strings.Contains(line, c.message) && strings.Contains(line, "raftable(") &&
					strings.Contains(line, manyKeysHelp)
				if !hasAll || strings.Contains(line, "secret") || strings.Contains(line, "+ 4711") {
					t.Errorf("the line is %s, want %q, the call and the link, but no constants", line, c.message)
				}
				if calls := `"calls":` + itoa(strings.Count(c.sql, "raftable(")) + ","; !strings.Contains(line, calls) {
					t.Errorf("the line is %s, want %s", line, calls)
				}
			}
		})
	}
}

func TestLogOfManyStatements(t *testing.T) {
	t.Parallel()
	lines := make(lineChannel, 100)
	s := newSpellingSession(t, Config{Logger: zerolog.New(lines).Level(zerolog.InfoLevel)}, 0)
	for i := range 30 {
		s.run("SELECT raftable('s/' || name)::int AS column" + itoa(i) + " FROM users")
	}
	if len(lines) < 30 {
		t.Errorf("the log has %d lines, want a line for each of 30 statements", len(lines))
	}
}
