package sqlrewrite

// IsEmpty reports whether a query string has no statement: only white space, comments and semicolons.
func IsEmpty(text []byte) bool {
	for len(text) > 0 && classes[text[0]] == cSpace {
		text = text[1:]
	}
	if len(text) > 0 && classes[text[0]] == cIdent {
		return false // spares nearly all query strings the copy below
	}
	l := lexer{text: string(text)}
	for {
		if k := l.next().kind; k != kSemi {
			return k == kEnd
		}
	}
}
