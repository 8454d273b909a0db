package proxy

import (
	"context"
	"errors"
	"time"

	"github.com/raftproxy/raftproxy/internal/sqlstate"
)

// firstCheck is how long a statement waits before the proxy queries statement_timeout from the server.
const firstCheck = 100 * time.Millisecond

// errStatementTimeout is the cause with which a wait's context is canceled when statement_timeout has elapsed.
var errStatementTimeout = &sqlstate.Error{
	State:   sqlstate.QueryCanceled,
	Message: "canceling statement due to statement timeout",
	Detail:  "Nothing was executed.",
}

// wait controls how the running statement waits. A statement may wait for the Raft group or for a plan, and a statement
// with intercepted rows may also wait for the server. A wait is cut short by a cancel request, the end of the session,
// or a timeout.
//
// PostgreSQL is not executing anything while the statement waits in the proxy, so the proxy itself must enforce
// statement_timeout. Only PostgreSQL knows the value of this setting, since it can be set in many ways. The proxy only
// queries the value after the statement has waited for a while, so that short waits cost nothing extra.
type wait struct {
	s  *session
	up *upstream

	running bool                    // a statement is running that may wait
	cause   error                   // why the statement must not wait any more; nil if it may
	ctx     context.Context         // context of the last wait; nil before the first one
	end     context.CancelCauseFunc // cancels ctx

	statementBegan time.Time
	statementEnds  time.Time // deadline by statement_timeout; zero if there is none or it is not known
	timeoutQueried bool      // statement_timeout is known, or was queried from the server
	waiting        bool      // the statement is waiting, with the session released
	waitEnds       time.Time // deadline by the timeout of the call
	keepaliveAt    time.Time // when the next keepalive to the server is due
	needsClient    bool      // the wait ends if the client closes the connection
	serverBusy     bool      // the server is running the statement: it needs no keepalives, and cannot be queried

	inTransaction *internalQuery // the query of this wait, if its failure would make the client's transaction fail

	// The timer keeps running when a wait ends, because the next wait usually begins soon.
	timer    *time.Timer // calls onTimer
	timerAt  time.Time   // when timer fires; zero if it is not set
	checking bool        // onTimer is running, and may be writing to the server
}

// begin is called at the start of a statement that may wait. The method ended is called when the statement is done.
func (w *wait) begin() {
	now := time.Now()
	w.statementBegan = now
	w.statementEnds = time.Time{}
	w.keepaliveAt = now.Add(firstCheck)
	w.timeoutQueried = false
	w.serverBusy = false

	w.running = true
	w.cause = nil
	if w.s.pending.closed {
		w.cause = errTerminated
	}
}

func (w *wait) ended() { w.running = false }

// context returns the context for one wait of the statement. The context must not be used after that wait, because the
// next wait reuses it. Reuse pays off because few waits are interrupted, and creating a context would take as long as
// reading a key.
func (w *wait) context() context.Context {
	if w.ctx == nil || w.ctx.Err() != nil {
		w.ctx, w.end = context.WithCancelCause(w.s.shared.ctx)
	}
	if w.cause != nil {
		w.end(w.cause)
	}
	return w.ctx
}

// interrupt ends the current wait and all later waits of the running statement. It returns false if no statement that
// may wait is running.
func (w *wait) interrupt(cause error) bool {
	if !w.running {
		return false
	}
	w.cause = cause
	if w.ctx != nil {
		w.end(cause)
	}
	return true
}

// close releases the context at the end of the session.
func (w *wait) close() {
	if w.ctx != nil {
		w.end(nil)
	}
}

// limited releases ownership of the session and calls do, which must not use the session. The context passed to do is
// canceled when limit or statement_timeout has elapsed. If limit elapses first, the context's cause is
// context.DeadlineExceeded.
func (w *wait) limited(limit time.Duration, do func(ctx context.Context) *sqlstate.Error) (e *sqlstate.Error) {
	ctx := w.context()
	w.waiting = true
	w.waitEnds = time.Now().Add(limit)
	defer func() { w.waiting = false }() // also after a panic
	w.scheduleCheck()
	w.s.Unlocked(func() { e = do(ctx) })
	w.waiting = false
	w.s.Await(func() bool { return !w.checking })

	if failed := w.awaitQuery(); failed != nil && e == nil {
		late := *failed
		late.Detail = failedAfterCall
		return &late
	}
	return withCause(ctx, e)
}

// failedAfterCall is the error detail for the case that PostgreSQL reported an error while a call was waiting, but the
// call itself then succeeded.
const failedAfterCall = "The transaction has failed, but calls that write immediately may have taken effect."

// awaitQuery waits for the query that queryTimeout has sent, and returns the query's error. It only waits if the query
// runs in the client's transaction. Such an error must be reported, because the client's COMMIT would otherwise roll
// back although the client has not seen any statement fail.
func (w *wait) awaitQuery() *sqlstate.Error {
	q := w.inTransaction
	if q == nil {
		return nil
	}
	w.inTransaction = nil
	_, _ = w.up.awaitResponses() // the next use of the server notices if it is gone
	return q.failed
}

// withCause replaces the SQLSTATE and the message of a "query canceled" error with those of the context's cause, such
// as errStatementTimeout. If the cause was a cancel request, it returns the error unchanged.
func withCause(ctx context.Context, e *sqlstate.Error) *sqlstate.Error {
	if e == nil || e.State != sqlstate.QueryCanceled {
		return e
	}
	var why *sqlstate.Error
	if !errors.As(context.Cause(ctx), &why) {
		return e
	}
	c := *e // the detail stays: it describes the effect of the statement
	c.State = why.State
	c.Message = why.Message
	return &c
}

// onTimer is called by the timer, and owns the session while it runs. If the statement is waiting, onTimer queries
// statement_timeout, sends keepalives so that the server does not end the session as idle, and ends the wait at its
// deadline. It does not wait for the server's responses.
func (w *wait) onTimer() {
	w.timerAt = time.Time{}
	if !w.waiting || w.checking {
		return
	}

	w.checking = true
	err := w.checkWait()
	w.checking = false

	switch {
	case err == context.DeadlineExceeded:
		w.end(err) // ends only the wait: if that has just succeeded, the statement continues
	case err != nil:
		w.interrupt(err)
	default:
		w.scheduleCheck()
	}
	w.s.Changed()
}

// checkWait returns an error if the statement or its wait has reached a deadline. Otherwise it sends the query
// or the keepalive that is due.
func (w *wait) checkWait() (err error) {
	defer w.s.guard(&err)
	now := time.Now()
	switch {
	case !w.statementEnds.IsZero() && !now.Before(w.statementEnds):
		return errStatementTimeout
	case !now.Before(w.waitEnds):
		return context.DeadlineExceeded
	case now.Before(w.keepaliveAt):
		return nil
	}

	w.keepaliveAt = now.Add(keepaliveInterval)
	if w.needsClient && w.s.Client.HungUp() {
		w.s.abort()
		return errTerminated
	}

	if w.s.tx.writes.applying { // as in PostgreSQL, statement_timeout does not apply after the commit
		return w.up.keepAliveUnread()
	}
	if w.serverBusy {
		return nil
	}

	if !w.timeoutQueried && !w.s.pending.keepalivePending() {
		w.timeoutQueried = true
		return w.queryTimeout()
	}
	return w.up.sendKeepalive()
}

// scheduleCheck sets the timer to the next deadline or keepalive.
func (w *wait) scheduleCheck() {
	next := w.keepaliveAt
	for _, end := range [...]time.Time{w.waitEnds, w.statementEnds} {
		if !end.IsZero() && end.Before(next) {
			next = end
		}
	}

	if !w.timerAt.IsZero() && !next.Before(w.timerAt) {
		return // the timer fires earlier, and onTimer then sets it again
	}

	w.timerAt = next
	if w.timer == nil {
		w.timer = time.AfterFunc(time.Until(next), func() { w.s.Do(w.onTimer) })
	} else {
		w.timer.Reset(time.Until(next))
	}
}

// limitStatement applies statement_timeout to the running statement.
func (w *wait) limitStatement(began time.Time, timeout []byte) {
	w.timeoutQueried = true
	if d, ok := parseTimeout(string(timeout)); ok { // not ok for 0, which disables the timeout
		w.statementEnds = began.Add(d)
	}
}

// queryTimeout queries statement_timeout without waiting for the response. In a failed transaction it does
// nothing, because the server would reject the query.
func (w *wait) queryTimeout() error {
	if w.s.txFailed() {
		return nil
	}

	rows := w.up.queueStatementTimeout()
	began := w.statementBegan
	rows.received = func() {
		if w.statementBegan != began {
			return
		}
		if rows.failed != nil { // statement_timeout may have canceled the query itself
			w.interrupt(rows.failed)
			return
		}
		w.limitStatement(began, rows.values[0])
		if w.waiting {
			w.scheduleCheck()
		}
	}

	if w.up.unsynced || w.s.pending.open {
		w.up.passFlush() // no Sync follows that would make the server respond
	}
	err := w.up.flush()
	if inTransaction := w.s.txOpen() || w.up.unsynced || w.s.pending.open; err == nil && inTransaction {
		w.inTransaction = rows
	} else {
		rows.outlasts = true
	}
	return err
}
