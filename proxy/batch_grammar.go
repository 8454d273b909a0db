package proxy

import (
	"slices"
	"unicode/utf8"

	"github.com/raftproxy/raftproxy/internal/postgres/pgwire"
	"github.com/raftproxy/raftproxy/internal/sqlstate"
	"github.com/raftproxy/raftproxy/proxy/internal/querytext"
	"github.com/raftproxy/raftproxy/proxy/internal/txn"
	"github.com/raftproxy/raftproxy/sqlrewrite"
)

// checkWhole makes the server check the whole query string before any statement runs, as it does for a simple query.
func (b *batch) checkWhole() error {
	if b.prog.split || (b.prog.newer && len(b.prog.statements) > 1) {
		return b.checkSplit()
	}

	if unconverted := b.prog.text.Unconverted(); unconverted != "" {
		if b.h.up.replicates {
			b.queueStatement("--"+unconverted, quietAnswer)
		} else {
			b.h.up.queue(pgwire.NewParse("", "--"+unconverted), pgwire.Parse|quietAnswer, nil)
		}
		if err := b.awaitResponses(); err != nil {
			return err
		}
	}

	b.checkSyntax()
	return nil
}

// checkSyntax makes the server check the syntax of a query string that the proxy has already parsed, because a server
// with an older grammar may reject it. A query string that the server has accepted once is not checked again.
func (b *batch) checkSyntax() {
	version := b.h.up.settings.serverVersion
	olderGrammar := version != 0 && version < sqlrewrite.GrammarVersion
	needsCheck := olderGrammar && len(b.prog.statements) != 1 && !b.prog.syntaxChecked.Load()
	if !needsCheck || b.h.up.replicates || b.h.s.txFailed() {
		return
	}

	if version >= 14 {
		b.queueSyntaxCheck(sqlrewrite.ParseOnly(b.prog.withoutTransactionControl))
		return
	}

	for i := range b.prog.statements {
		if rw := b.prog.statements[i].ParseOnly; rw != nil {
			b.queueSyntaxCheck(rw)
		}
	}
}

// queueSyntaxCheck queues a Parse message for rw. The client sees the response only if it is an error.
func (b *batch) queueSyntaxCheck(rw *sqlrewrite.Rewrite) {
	m := newRewritten(b.prog.text, &statement{Statement: sqlrewrite.Statement{Rewrite: rw}}, nil)
	msg, e := m.encodeParse("", b.h.up.settings)
	if e != nil {
		return // the statement itself will report the error
	}

	r := m.reply(nil)
	r.dropNotice = true
	b.h.up.queue(msg, pgwire.Parse|quietAnswer, r)
	b.checkingSyntax = true
}

// withoutTransactionControl yields the ranges of the statements, except those that control transactions.
func (p *program) withoutTransactionControl(yield func(start, end int) bool) {
	for _, t := range p.statements {
		switch t.Control {
		case sqlrewrite.ControlBegin, sqlrewrite.ControlCommit, sqlrewrite.ControlRollback, sqlrewrite.ControlPrepare,
			sqlrewrite.ControlWithin:
			continue
		case sqlrewrite.ControlNone, sqlrewrite.ControlNeedsBlock, sqlrewrite.ControlCopyIn, sqlrewrite.ControlAlone:
		}
		if t.End > t.Start && !yield(t.Start, t.End) {
			return
		}
	}
}

// checkSplit checks the syntax of a query string that the proxy's parser has not read in full. If possible, it uses the
// proxy's parser or sends Parse messages. Otherwise it sends a probe (see probePrefix), which leaves an error in the
// server's log.
func (b *batch) checkSplit() error {
	up := b.h.up
	switch {
	case b.prog.checksItself || b.parserAccepts():
		return nil
	case b.h.s.txFailed():
		return b.probe(sqlstate.InFailedSQLTransaction)
	case up.settings.serverVersion < 14 || up.replicates:
		return b.probeInSavepoint()
	}

	q := b.queueParseOnly()
	if _, err := up.awaitResponses(); err != nil || q.failed == nil {
		return err
	}
	return b.rejectSplit(q.failed)
}

// parserAccepts reports whether the proxy's parser can quickly confirm that the server will accept the syntax of a
// split query string. If the server has an older grammar, that is only possible when all statements are transaction
// control statements, whose grammar is the same in all versions.
func (b *batch) parserAccepts() bool {
	text := b.prog.text
	o := b.h.plans.options()
	onlyTransactionControl := !slices.ContainsFunc(b.prog.statements, func(t statement) bool {
		return t.part != oneStatement
	})
	sameGrammar := o.ServerVersion >= sqlrewrite.GrammarVersion || onlyTransactionControl
	if !sameGrammar || b.prog.newer || text.Len() > shortText || !isPlain([]byte(text.Raw())) {
		return false
	}

	b.h.s.LeaveLoop()
	o.Split = true
	plan, e := b.h.plans.plan(text, o)
	return e == nil && len(plan.Statements) > 0 && !plan.Newer
}

// queueParseOnly queues one Parse message for each transaction control statement, and a single Parse message for all
// the remaining text.
func (b *batch) queueParseOnly() *internalQuery {
	text := b.prog.text
	up := b.h.up
	r := &reply{rows: &internalQuery{}, dropNotice: true}
	others := sqlrewrite.ParseOnly(func(yield func(start, end int) bool) {
		at := 0
		text.Split(b.reading.conforming, func(start, end int, c sqlrewrite.Control) {
			if c != sqlrewrite.ControlNeedsBlock {
				up.queue(pgwire.NewParse("", text.Slice(start, end)), pgwire.Parse|quiet, r)
				yield(at, start)
				at = end
			}
		})
		yield(at, text.Len())
	})

	sql, _ := text.SQL(others, querytext.Values{}, text.Encoding()) // there is nothing to convert
	up.queue(pgwire.NewParse("", sql), pgwire.Parse|quiet, r)
	return r.rows
}

// probePrefix is put before a query string to check its syntax without running it. The prefix always fails, but only
// after the server has parsed the rest of the query string. In a transaction that has not failed yet, the resulting
// error has the SQLSTATE probeState.
const (
	probePrefix = `SAVEPOINT raftproxy; SHOW "raftproxy has checked the syntax";`
	probeState  = "42704"
)

// probe sends probePrefix followed by the query string. It rejects the query string unless the resulting error has the
// expected SQLSTATE. The server logs the text of the probe, so probe empties the string constants, which may contain
// passwords. A constant is only kept if the server might reject its characters; see validCharacters.
func (b *batch) probe(expected string) error {
	sql := probePrefix + b.prog.text.Redacted(b.reading.conforming, b.validCharacters)
	q := &internalQuery{}
	b.h.up.queue(pgwire.NewQuery(sql), pgwire.Query|quietAnswer, &reply{rows: q, dropNotice: true})

	switch _, err := b.h.up.awaitResponses(); {
	case err != nil:
		return err
	case q.failed == nil: // the server has skipped the probe after an earlier error
		return errServerFailed
	case q.failed.State != expected:
		return b.rejectSplit(q.failed)
	}
	b.failures = b.h.s.pending.failures
	return nil
}

// validCharacters reports whether the server is certain to accept all characters in text. Like a syntax error, an
// invalid character prevents the whole query string from running.
func (b *batch) validCharacters(text []byte) bool {
	utf, e := b.h.up.settings.toUTF8(text)
	return e == nil && utf8.Valid(utf) && b.h.up.settings.storable(utf)
}

// rejectSplit ends a query string whose syntax check has failed. It sends probePrefix followed by the client's original
// text. The prefix ensures that nothing runs, and the original text gives the error the right wording and position.
func (b *batch) rejectSplit(failure *sqlstate.Error) error {
	if failure.State == sqlstate.QueryCanceled {
		return failure
	}
	if err := b.h.up.sync(); err != nil {
		return err
	}

	text := b.prog.text
	rw := withPrefix(probePrefix, sqlrewrite.Unchanged(0, text.Len()))
	m := newRewritten(text, &statement{Statement: sqlrewrite.Statement{Rewrite: rw}}, nil)
	sql, _ := m.sql(text.Encoding()) // there is nothing to convert
	b.h.up.queue(pgwire.NewQuery(sql), pgwire.Query|quietAnswer, &reply{of: m})
	return b.awaitResponses()
}

// probeInSavepoint calls probe, and then rolls back to the probe's savepoint to recover from the probe's error.
func (b *batch) probeInSavepoint() error {
	b.openBlock(&statement{Statement: sqlrewrite.Statement{Control: sqlrewrite.ControlNeedsBlock}})
	if err := b.h.s.tx.send(txn.Saves); err != nil {
		return err
	}
	if err := b.probe(probeState); err != nil {
		return err
	}

	b.queueStatement("ROLLBACK TO raftproxy", quietAnswer)
	b.queueStatement("RELEASE raftproxy", quietAnswer)
	return b.awaitResponses()
}
