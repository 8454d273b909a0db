package proxy

import (
	"bytes"

	"github.com/raftproxy/raftproxy/sqlrewrite"
)

// controls is a set of kinds of statements without calls that concern a transaction's locks or writes. The proxy does
// not track such statements. It only notes the kinds that a session has prepared, so that other sessions need no
// checks.
type controls uint8

const (
	namedRollback      controls = 1 << iota // ROLLBACK, prepared under a name
	savepoint                               // SAVEPOINT
	prepareTransaction                      // PREPARE TRANSACTION
	procedure                               // CALL or DO, which may end a transaction without a tag that shows it
)

// controlOf returns the kind of the first statement in a query string, or 0. named is set if the client prepares it
// under a name.
func controlOf(text []byte, named bool) controls {
	word, rest := sqlrewrite.NextWord(text)
	is := func(keyword string) bool { return len(word) == len(keyword) && bytes.EqualFold(word, []byte(keyword)) }
	switch {
	case named && is("rollback"):
		return namedRollback
	case is("savepoint"):
		return savepoint
	case is("call"), is("do"):
		return procedure
	case is("prepare"):
		word, _ = sqlrewrite.NextWord(rest)
		if is("transaction") {
			return prepareTransaction
		}
	}
	return 0
}
