package sqlstate

import "testing"

func TestPrintable(t *testing.T) {
	for text, want := range map[string]string{
		`Zoë's "job" 日本`:     `Zoë's "job" 日本`,
		"a\tb\n\x1b[2J\x7f":  `a\tb\n\x1b[2J\x7f`,
		"\xff\u009b\u202eab": `\xff\u009b\u202eab`,
		`\n\"\`:              `\\n\\"\\`,
	} {
		if got := Printable(text); got != want {
			t.Errorf("Printable(%q) = %s, want %s", text, got, want)
		}
	}
}
