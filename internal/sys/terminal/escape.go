package terminal

import (
	"fmt"
	"io"
	"strconv"
	"unicode/utf16"
	"unicode/utf8"
)

// Escaped returns w itself, unless it is a terminal. Then the result writes control and formatting characters other
// than newlines and tabs as \uXXXX, so that users' text can neither command the terminal nor disguise other text. JSON
// keeps its meaning.
func Escaped(w io.Writer) io.Writer {
	if !Is(w) {
		return w
	}
	return &escaper{w: w}
}

type escaper struct {
	w    io.Writer
	rest []byte // the beginning of a character that the next write completes
}

// Write implements io.Writer.
func (e *escaper) Write(b []byte) (int, error) {
	var out []byte
	text := append(e.rest, b...)
	for len(text) > 0 && utf8.FullRune(text) {
		r, n := utf8.DecodeRune(text)
		text = text[n:]
		if strconv.IsGraphic(r) || r == '\n' || r == '\t' {
			out = utf8.AppendRune(out, r) // an invalid byte becomes U+FFFD
			continue
		}
		for _, unit := range utf16.AppendRune(nil, r) {
			out = fmt.Appendf(out, `\u%04x`, unit)
		}
	}

	e.rest = text
	if _, err := e.w.Write(out); err != nil {
		return 0, err
	}
	return len(b), nil
}
