package proxy

import (
	"bytes"
	"regexp"
	"slices"

	"github.com/raftproxy/raftproxy/internal/postgres/pgwire"
	"github.com/raftproxy/raftproxy/proxy/internal/txn"
	"github.com/raftproxy/raftproxy/sqlrewrite"
)

// A client may send a slow statement together with the commit of a transaction that has writes, and then disconnect.
// Before the proxy stops waiting for the server, it must cancel the slow statement. Otherwise PostgreSQL would commit
// later, and the keys would never be set. But the proxy must not cancel the commit itself, which may be waiting for a
// synchronous standby. PostgreSQL buffers its responses, so the proxy normally cannot tell whether the statement or the
// commit is running. The code in this file makes PostgreSQL send the statement's response before it commits, without
// another round trip.

// statementPrecedes reports whether the proxy has sent the commit of a transaction with writes, but the server is still
// running an earlier statement. A COPY that waits for data does not count, because it fails when the connection is
// closed.
func (t *transaction) statementPrecedes() bool {
	queue := &t.s.pending
	marked := func(p pendingResponse) bool { return p.entry&beforeCommit != 0 }
	return t.writesInDoubt() && !queue.copyIn && slices.ContainsFunc(queue.entries[queue.head:], marked)
}

// markLastStatement is called before the server gets a message that may commit. If there are unanswered statements, it
// marks the last one with beforeCommit, and makes sure that the server flushes that statement's response.
func (t *transaction) markLastStatement() {
	s := t.s
	commitSent := t.MayCommit(false) // for example, this message is the Sync after COMMIT
	if !t.writes.exist() || commitSent {
		return
	}

	marked := markLast(s.up.noted) || markLast(s.pending.entries[s.pending.head:])
	if marked && s.up.unsynced {
		s.up.passFlush()
	}
}

// markLast finds the last pending response that belongs to a statement, and marks it with beforeCommit. It reports
// whether it has found one.
func markLast(responses []pendingResponse) bool {
	for i, p := range slices.Backward(responses) {
		switch p.kind() {
		case pgwire.Execute, pgwire.Query, pgwire.FunctionCall:
			responses[i].entry |= beforeCommit
			return true
		}
	}
	return false
}

// prepareForSync is called before the server gets a Sync, which commits an implicit transaction.
func (t *transaction) prepareForSync() {
	if t.MayBeImplicit() {
		t.markLastStatement()
	}
}

// finalCommit returns the offset of the COMMIT that ends a query string such as "UPDATE …; COMMIT". It returns 0 if the
// query string does not need sendWithCommit, or if sendWithCommit cannot send it.
func (p *splitter) finalCommit() int {
	s := p.s
	needed := s.tx.writes.exist() && len(p.parts) > 1 && p.last == txn.Commits
	// A COPY FROM STDIN would read the messages that sendWithCommit sends after the Query as COPY data.
	possible := s.tx.InBlock() && !s.up.replicates && !p.mayCopy
	if !needed || !possible {
		return 0
	}

	// Split off only a valid COMMIT. After a syntax error, as in "UPDATE …; COMMIT NOW", no statement of the query string
	// may run.
	start := p.parts[len(p.parts)-1].Start
	words, _ := cutCommit(p.text.Slice(start, p.text.Len()))
	if !isPlain([]byte(words)) || !commitWords.MatchString(words) {
		return 0
	}
	return start
}

// mayCopy reports whether a statement may be a COPY. An EXECUTE may be one, because a Parse message can prepare a COPY.
func mayCopy(statement []byte) bool {
	word, _ := sqlrewrite.NextWord(statement)
	return bytes.EqualFold(word, []byte("copy")) || bytes.EqualFold(word, []byte("execute"))
}

var commitWords = regexp.MustCompile(`(?i)^(commit|end) (work |transaction )?(and (no )?chain )?$`)

// cutCommit separates the words of a statement from its comments. If the statement contains any other kind of token,
// both results are empty. The comments are separated because the server may reject a comment for its encoding, so they
// must reach the server before any statement runs.
func cutCommit(statement string) (words, comments string) {
	blanked := []byte(statement)
	word, rest := sqlrewrite.NextWord(blanked)
	for len(word) > 0 {
		words += string(word) + " "
		copy(word, bytes.Repeat([]byte(" "), len(word)))
		word, rest = sqlrewrite.NextWord(rest)
	}
	if len(rest) > 0 {
		return "", ""
	}
	return words, string(blanked)
}

// sendWithCommit sends a query string up to its final COMMIT, and then the COMMIT, without waiting in between.
func (u *upstream) sendWithCommit(prog *program) {
	commit, comments := cutCommit(prog.text.Slice(prog.finalCommit, prog.text.Len()))
	statements := prog.text.Slice(0, prog.finalCommit) + comments
	u.queue(pgwire.NewQuery(statements), pgwire.Query|quietReady|beforeCommit, prog.unparsed)

	// If one of the statements has failed, this Parse fails too. The server then skips the COMMIT, as it would if the
	// query string had been sent in one piece.
	u.queue(pgwire.NewParse("", "SELECT"), pgwire.Parse|quiet, &reply{probe: true})

	u.queue(pgwire.NewParse("", commit), pgwire.Parse|quietAnswer, nil)
	u.queueBind(nil, nil, &pgwire.BindMessage{}, nil, pgwire.Bind|quietAnswer, nil)
	u.queue(executeUnnamed, pgwire.Execute, nil)
	u.queue(syncMessage, pgwire.Sync, nil)
	u.markUnnamedStale()
}
