package sqlrewrite

// assignedWatch finds lists of columns that are assigned at once, as in UPDATE t SET (a, b) = (SELECT ...). The
// parser outputs the assigned expression once for each column, and does so again for every list nested in that
// expression: thirty nested lists would exhaust any memory. The parser therefore gets only the first column of each
// list, which makes no difference to the plan.
type assignedWatch struct {
	// open describes the open parentheses, beginning with the level of the first SET.
	open []openList
	next bool // the next token may begin a list of assigned columns
	more span // columns after the first one, if the previous token closed such a list
}

// openList describes an open parenthesis.
type openList struct {
	sets    bool // it contains a SET
	columns bool // it may contain a list of assigned columns
	comma   int  // offset of the first comma; 0 if there is none
}

// add processes the next token. If the token is the equals sign after such a list, add returns the range of the
// columns after the first one.
func (w *assignedWatch) add(text string, t token) (more span, ok bool) {
	set := t.kind == kIdent && foldsTo(text[t.start:t.end], "set")
	if len(w.open) == 0 {
		if set {
			w.open = append(w.open, openList{sets: true})
			w.next = true
		}
		return more, false
	}

	top := &w.open[len(w.open)-1]
	more = w.more
	w.more = span{}
	began := w.next
	w.next = set || (t.kind == kComma && top.sets)

	switch t.kind {
	case kIdent:
		top.sets = top.sets || set
	case kComma:
		if top.comma == 0 {
			top.comma = t.start
		}
	case kOpen:
		w.open = append(w.open, openList{columns: began})
	case kClose:
		if top.columns && top.comma > 0 {
			w.more = span{top.comma, t.start}
		}
		w.open = w.open[:len(w.open)-1]
	case kOp:
		return more, more.end > 0 && text[t.start] == '='
	}
	return more, false
}
