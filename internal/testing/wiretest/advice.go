package wiretest

import "regexp"

// castAdvice matches an error about an undefined function of raftproxy, with its detail and a hint that suggests casts.
var castAdvice = regexp.MustCompile(`(C="42883" M="[^"(]*raftable(?:[^"\\]|\\.)*")` +
	`(?: D="[^"]*")?(?: H="[^"]*explicit type casts\.")?`)

// WithoutCastAdvice removes the detail, and a hint that suggests casts, from the errors in a transcript that report an
// undefined function of raftproxy. Since PostgreSQL 19, both depend on whether the function is in the server's catalog.
// The transcripts of earlier major versions stay unchanged.
func WithoutCastAdvice(version int, lines []string) (out []string) {
	if version < 19 {
		return lines
	}
	for _, line := range lines {
		out = append(out, castAdvice.ReplaceAllString(line, "$1"))
	}
	return out
}
