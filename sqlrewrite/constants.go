package sqlrewrite

import "strings"

// StringContents calls found with the range between the quotes of each string constant whose contents do not matter to
// the syntax of the query string. It needs no parser, and takes linear time.
func StringContents(text string, standardConformingStrings bool, found func(start, end int)) {
	l := lexer{text: text, backslashes: !standardConformingStrings, noParser: true}
	previous := ""
	for t := l.next(); t.kind != kEnd; t = l.next() {
		word := text[t.start:t.end]
		hasBackslash := strings.Contains(word, `\`)
		switch {
		case t.kind != kString:
		case foldsTo(previous, "uescape"): // UESCAPE '!' needs exactly one character
		case word[0] == '$':
			tag := strings.IndexByte(word[1:], '$') + len("$$")
			found(t.start+tag, t.end-tag)
		case word[0] == '\'' && (standardConformingStrings || !hasBackslash):
			found(t.start+1, t.end-1)
		case word[0] == 'U' || word[0] == 'u': // U&'!z' UESCAPE '!' is a syntax error
		case !hasBackslash: // E'\u1' is a syntax error, too
			found(t.start+len("E'"), t.end-1)
		}
		previous = word
	}
}
