package sqlrewrite

import "testing"

func TestBlockReads(t *testing.T) {
	for text, want := range map[string]bool{
		"DO $$DECLARE c refcursor := 'P'; r record; BEGIN FETCH c INTO r; END$$": true,
		"SELECT 1; DO 'BEGIN MOVE p; END'":                                       true,
		"DO $$DECLARE c refcursor := 'q'; r record; BEGIN FETCH c INTO r; END$$": false,
		"DO $$BEGIN RAISE NOTICE 'p'; END$$":                                     false,
		"FETCH p":                                                                false,
		"SELECT 'DO $$BEGIN FETCH p; END$$'":                                     false,
		"DO $$BEGIN FETCH p; END$$; SELECT '":                                    false,
		"DO $$BEGIN FETCH p; END$$\x00":                                          false,
		"DO $$BEGIN FETCH p '\xff'; END$$":                                       false,
	} {
		if got := BlockReads(text, []string{"other", "p"}, standard); got != want {
			t.Errorf("BlockReads(%q) = %v, want %v", text, got, want)
		}
	}
}
