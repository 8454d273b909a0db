package sqlstate

import (
	"strconv"
	"strings"
)

// Printable returns text from a client in a form that is safe for logs and terminals. It replaces backslashes, invalid
// UTF-8 and all characters that are not printable, such as controls and bidirectional marks, by Go's escape sequences.
func Printable(text string) string {
	quoted := strconv.Quote(text)
	return strings.ReplaceAll(quoted[1:len(quoted)-1], `\"`, `"`)
}
