package terminal

import (
	"strings"
	"testing"
)

func TestEscaper(t *testing.T) {
	const text = "a\tä 😀\x1b[2K\r\u009b\u202e\U000e0001\x9b\n"
	const want = "a\tä 😀" + `\u001b[2K\u000d\u009b\u202e\udb40\udc01` + "\ufffd\n"
	for cut := range len(text) {
		var out strings.Builder
		e := &escaper{w: &out}
		for _, part := range []string{text[:cut], text[cut:]} {
			if n, err := e.Write([]byte(part)); n != len(part) || err != nil {
				t.Fatalf("writing %q returns %d, %v", part, n, err)
			}
		}
		if out.String() != want {
			t.Errorf("cut at %d: got %q, want %q", cut, out.String(), want)
		}
	}
}
