package proxy

import (
	"strings"
	"testing"
)

// TestHintIsAdded has the error of PostgreSQL 19, which sends a detail instead of a hint.
func TestHintIsAdded(t *testing.T) {
	const fields = "SERROR\x00C42883\x00Mfunction raftable(unknown) does not exist\x00DNo such name.\x00"
	for _, hint := range []string{"", "HAdd casts.\x00"} {
		got := string(initialText.withHint([]byte(fields+hint+"\x00"), "Ours."))
		if !strings.HasPrefix(got, fields) || !strings.HasSuffix(got, "\x00HOurs.\x00\x00") {
			t.Errorf("with the hint %q, the error is %q, want it to end with our hint", hint, got)
		}
	}
}
