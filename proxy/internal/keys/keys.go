// Package keys selects the keys that PostgreSQL needs to run a statement whose keys only it can compute or compare.
// A Selection begins with the whole table. Narrow then reduces it with the constants and parameters of the statement
// (terms.go), and with expressions that the server evaluates first (closed.go), as far as no user-defined object can
// change their meaning (catalog.go).
//
// The package knows neither the order of the protocol's messages nor where the table is stored.
package keys

import (
	"github.com/raftproxy/raftproxy/internal/postgres/pgwire"
	"github.com/raftproxy/raftproxy/sqlrewrite"
)

// Session is the client's session in which a statement is about to run. A query returns the values of its row, or
// none if the server has skipped it.
type Session interface {
	// State returns the current state of the server connection. A query may change it.
	State() State
	// Query runs an internal query, and waits for its result.
	Query(sql string, params [][]byte) (row [][]byte, err error)
	// Describe queues the messages with which the server analyzes the statement. After the next query, types returns
	// the types of its parameters.
	Describe() (types func() []uint32)
	// Evaluate runs a query in the statement's request group. If the query fails, the client gets the error.
	// Unless the statement is part of a query string, a pooler may share the query's plan among its clients.
	Evaluate(q Evaluation) (row [][]byte, err error)
	// Rows returns an iterator over the rows of the table whose keys are in the ranges.
	Rows(ranges []sqlrewrite.KeyRange) (next func() (key, value []byte, ok bool), err error)
	// Reserve reports whether the session has memory for values of this total size.
	Reserve(bytes int) bool
}

// State describes a server connection.
type State struct {
	Skipping     bool // the server skips all messages until the next Sync, after an error
	MayBeForeign bool // the client's encoding may not be UTF-8
	SendsAnyText bool // the server can convert each of its texts to the client's encoding
	Replicates   bool // queries have no parameters, because this is a replication connection
}

// Evaluation is a query that uses the parameters of the client's statement.
type Evaluation struct {
	Before string // a query that must run first, or ""
	SQL    string
	Types  []uint32           // the types of the client's parameters
	Bind   pgwire.BindMessage // their values and formats
	Added  [][]byte           // further parameters, in text format
}

// Statement is one execution of a rewritten statement.
type Statement struct {
	Values []sqlrewrite.Value
	Late   bool // the proxy looks up the keys of gets in the result, so the server needs no object for them

	Bound    bool                // the statement is sent with parameters
	Params   int                 // the number of the client's parameters
	Bind     *pgwire.BindMessage // their values; nil for a query string
	Declared []uint32            // their types

	EvaluateFirst bool // closed expressions are evaluated even if the statement needs few keys without them
}
