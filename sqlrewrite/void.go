package sqlrewrite

import "strings"

// WithoutVoid replaces arguments of the functions by spaces if they are parameters that a Parse message declares with
// type void. PostgreSQL ignores such arguments for any function: drivers that call a function like a procedure send
// them for the return value.
func WithoutVoid(text string, declared []uint32) string {
	lex := lexer{text: text}
	var tokens []token
	for t := lex.next(); t.kind != kEnd; t = lex.next() {
		if t.kind == kBad {
			return text
		}
		tokens = append(tokens, t)
	}

	var void []span
	inside := []bool{} // for each open parenthesis: whether it belongs to a call
	for i, t := range tokens {
		switch t.kind {
		case kOpen:
			before := i > 0 && isIdent(tokens[i-1].kind) &&
				foldsToFunction(strings.Trim(text[tokens[i-1].start:tokens[i-1].end], `"`))
			inside = append(inside, before)
		case kClose:
			inside = inside[:max(0, len(inside)-1)]
		case kParam:
			inCall := len(inside) > 0 && inside[len(inside)-1]
			if !inCall || declaredType(declared, paramNumber(text[t.start:t.end])) != oidVoid || i+1 == len(tokens) {
				continue
			}

			before, behind := tokens[i-1], tokens[i+1]
			switch {
			case before.kind != kOpen && before.kind != kComma: // part of an expression
			case behind.kind == kComma:
				void = append(void, span{t.start, behind.end})
			case behind.kind == kClose && before.kind == kComma:
				void = append(void, span{before.start, t.end})
			case behind.kind == kClose:
				void = append(void, span{t.start, t.end})
			}
		}
	}
	return blank(text, void)
}
