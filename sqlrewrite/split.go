package sqlrewrite

import (
	"slices"
)

// Split calls found for each statement of a query string, with its range as in Statement. It needs no parser, and takes
// linear time. A statement that does not control transactions has ControlNeedsBlock. If Split returns false, PostgreSQL
// rejects the whole string.
func Split(text string, standardConformingStrings bool, found func(start, end int, c Control)) bool {
	l := lexer{text: text, backslashes: !standardConformingStrings, noParser: true}
	var head words // the first tokens of the innermost statement
	start := 0
	parentheses := 0
	bodies := 0
	previous := ""

	for {
		t := l.next()
		word := text[t.start:t.end]
		switch {
		case t.kind == kBad, bodies == 0 && head.are(0, "return"):
			return false
		case t.kind == kEnd, t.kind == kSemi && parentheses == 0:
			if bodies == 0 {
				if len(head) > 0 {
					found(start, t.start, head.control())
				}
				start = t.end
			}
			if t.kind == kEnd {
				return parentheses == 0 && bodies == 0
			}
			head = head[:0]
			continue
		case t.kind == kOpen:
			parentheses++
		case t.kind == kClose:
			parentheses--
		case parentheses == 0 && foldsTo(word, "atomic") && foldsTo(previous, "begin") && head.createRoutine():
			bodies++
			head = head[:0]
			continue
		case bodies > 0 && len(head) == 0 && foldsTo(word, "end"): // the END of a CASE never begins a statement
			bodies--
			word = ""
		}

		if len(head) < 4 {
			head = append(head, word)
		}
		previous = word
	}
}

// words are the first tokens of a statement.
type words []string

// are reports whether the token at index i is one of the keywords.
func (w words) are(i int, keywords ...string) bool {
	return i < len(w) && slices.ContainsFunc(keywords, func(k string) bool { return foldsTo(w[i], k) })
}

func (w words) createRoutine() bool {
	orReplace := w.are(1, "or") && w.are(3, "function", "procedure")
	return w.are(0, "create") && (w.are(1, "function", "procedure") || orReplace)
}

// control returns the effect on transactions of a statement that begins with these tokens.
func (w words) control() Control {
	next := 1
	if w.are(1, "work", "transaction") {
		next++
	}

	switch {
	case w.are(0, "begin", "start"):
		return ControlBegin
	case w.are(0, "savepoint", "release"):
		return ControlWithin
	case w.are(0, "prepare") && w.are(1, "transaction") && len(w) > 2 && w[2] != "(" && !w.are(2, "as"):
		return ControlPrepare
	case !w.are(0, "commit", "end", "rollback", "abort"), w.are(1, "prepared"):
		return ControlNeedsBlock
	case w.are(next, "to"), w.are(next+1, "chain"):
		return ControlWithin
	case w.are(0, "commit", "end"):
		return ControlCommit
	}
	return ControlRollback
}
