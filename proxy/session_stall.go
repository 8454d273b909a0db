package proxy

import "time"

// While a write to the client is blocked, nothing reads from the server, so the session would not notice that its
// backend was terminated. This file watches the server connection during such a stall.
//
// The end of the connection may wait behind unread rows. But a closed socket answers any data with a reset, so the
// session sends a probe: a Flush, which has no response.

// stallInterval is the time between two checks of a stalled session.
const stallInterval = time.Second

// WriteBlocked is called whenever a write to the client has to wait.
func (r *requests) WriteBlocked() { r.s.scheduleStallCheck() }

func (s *session) scheduleStallCheck() {
	if !s.down.watched {
		s.down.watched = true
		time.AfterFunc(stallInterval, func() { s.Do(s.checkStall) })
	}
}

// checkStall runs once in each stallInterval, until the stall and the effects of its probes have ended.
func (s *session) checkStall() {
	s.down.watched = false
	switch {
	case s.pending.closed:
		return
	case s.Client.Blocked():
		s.checkServer()
	case s.up.probed:
		s.up.finishProbes()
	default:
		return
	}
	s.scheduleStallCheck()
}

// checkServer ends a stalled session whose server has left. The client loses its unread rows, so this happens only if
// others may wait for its locks, or if it may be blocked in a write itself.
func (s *session) checkServer() {
	if s.tx.locks.id == 0 && !s.Client.HasInput() {
		return
	}

	// After the client's Terminate, a healthy server also closes the connection, when it has sent all rows.
	gone := s.Server.WasReset() || (s.Server.HungUp() && !s.up.ended)
	if !gone {
		s.up.probe()
		return
	}

	s.log().Debug().Msg("session ended: its server has left, and its client does not read")
	if !s.tx.writesInDoubt() { // otherwise the unread responses may include the COMMIT
		s.tx.serverEnded()
	}
	s.abort()
}

// probe sends a Flush, unless it could harm the session. For example, it would end a replication stream.
func (u *upstream) probe() {
	r := &u.s.requests
	betweenMessages := !u.flushing && !u.hasUnsent() && r.passing == 0 && !r.passthrough
	if !betweenMessages || u.ended || u.replicates {
		return
	}

	if u.s.Server.AllSent() { // so there is room for the whole message
		u.s.Server.TryWrite(flushMessage)
		u.probed = true
	}
}

// finishProbes sends a keepalive if the server is idle. Until the next Sync or Query, a Flush suspends PostgreSQL's
// idle timeouts, and makes a pooler reserve a server.
func (u *upstream) finishProbes() {
	if u.s.pending.idle() && u.s.pending.empty() && !u.s.requests.busy {
		u.probed = false
		_ = u.keepAliveUnread()
	}
}
