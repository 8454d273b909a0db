package sqlrewrite

import "testing"

func TestNextWord(t *testing.T) {
	for _, c := range []struct {
		text, word string
		empty      bool
	}{
		{"", "", true},
		{" ;\n-- SELECT\r; /* a /* b */ c */ -- d", "", true},
		{"/**/;SAVEPOINT a", "SAVEPOINT", false},
		{"/*/ x */ do$1 ", "do$1", false},
		{"/* a /* b */ CALL", "", false},
		{"(SELECT 1)", "", false},
		{"-1", "", false},
	} {
		if word, _ := NextWord([]byte(c.text)); string(word) != c.word || IsEmpty([]byte(c.text)) != c.empty {
			t.Errorf("%q: the word is %q and IsEmpty is %v, want %q and %v",
				c.text, word, IsEmpty([]byte(c.text)), c.word, c.empty)
		}
	}
}

func TestCommitsAfterRollback(t *testing.T) {
	for text, want := range map[string]bool{
		"ROLLBACK TO a; COMMIT":                      true,
		"SELECT 1; /* */ abort; BEGIN;; End":         true,
		"COMMIT; ROLLBACK":                           false,
		"ROLLBACK TO a; SELECT '; COMMIT'":           false,
		"SELECT $$; ROLLBACK$$; COMMIT":              false,
		"ROLLBACK TO a; SELECT CASE WHEN x THEN END": false,
	} {
		if got := CommitsAfterRollback(text, true); got != want {
			t.Errorf("%q: got %v, want %v", text, got, want)
		}
	}
}
