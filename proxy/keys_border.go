package proxy

import (
	"github.com/raftproxy/raftproxy/internal/postgres/pgwire"
	"github.com/raftproxy/raftproxy/sqlrewrite"
)

// kSession is the client's session in which a statement is about to run. A query returns the values of its row, or
// none if the server has skipped it.
type kSession interface {
	// State returns the current state of the server connection. A query may change it.
	State() kState
	// Query runs an internal query, and waits for its result.
	Query(sql string, params [][]byte) (row [][]byte, err error)
	// Describe queues the messages with which the server analyzes the statement. After the next query, types returns
	// the types of its parameters.
	Describe() (types func() []uint32)
	// Evaluate runs a query in the statement's request group. If the query fails, the client gets the error.
	// Unless the statement is part of a query string, a pooler may share the query's plan among its clients.
	Evaluate(q kEvaluation) (row [][]byte, err error)
	// Rows returns an iterator over the rows of the table whose keys are in the ranges.
	Rows(ranges []sqlrewrite.KeyRange) (next func() (key, value []byte, ok bool), err error)
	// Reserve reports whether the session has memory for values of this total size.
	Reserve(bytes int) bool
}

// kState describes a server connection.
type kState struct {
	Skipping     bool // the server skips all messages until the next Sync, after an error
	MayBeForeign bool // the client's encoding may not be UTF-8
	SendsAnyText bool // the server can convert each of its texts to the client's encoding
	Replicates   bool // it is a replication connection, whose queries have no parameters
}

// kEvaluation is a query that uses the parameters of the client's statement.
type kEvaluation struct {
	Before string // a query that must run first, or ""
	SQL    string
	Types  []uint32           // of the client's parameters
	Bind   pgwire.BindMessage // their values and formats
	Added  [][]byte           // further parameters, in text format
}

// kStatement is one execution of a rewritten statement.
type kStatement struct {
	Values []sqlrewrite.Value
	Late   bool // the proxy looks up the keys of gets in the result, so the server needs no object for them

	Bound    bool                // the statement is sent with parameters
	Params   int                 // the number of the client's parameters
	Bind     *pgwire.BindMessage // their values; nil for a query string
	Declared []uint32            // their types

	EvaluateFirst bool // closed expressions are evaluated even if the statement needs few keys without them
}
