package proxy

import (
	"context"
	"time"
)

// streamPoll is the interval at which Shutdown checks whether only replication streams are left.
const streamPoll = 100 * time.Millisecond

// endStreamsIfAlone ends the replication streams if no other sessions are left. The streams must continue while other
// sessions exist, because a commit may be waiting for a synchronous standby, and a base backup needs its WAL stream.
func (s *Server) endStreamsIfAlone() {
	all := s.allSessions()
	for _, sess := range all {
		streams := false
		sess.Do(func() { streams = sess.streams() })
		if !streams {
			return
		}
	}

	for _, sess := range all {
		sess.Do(func() {
			if !sess.ended {
				sess.endWith(errStopped)
			}
		})
	}
}

// Shutdown stops accepting clients, and ends each session with 57P01 when it becomes idle. Replication streams end
// last. When ctx ends, Shutdown closes the remaining connections. It returns when all connections are closed. If some
// had to be closed early, it returns the error of ctx. PostgreSQL then has up to ten more seconds to end transactions
// with locks or writes.
func (s *Server) Shutdown(ctx context.Context) error {
	s.mu.Lock()
	s.draining = true
	for l := range s.listeners {
		l.Close()
	}
	for c := range s.conns {
		c.Close()
	}
	s.mu.Unlock()

	for _, sess := range s.allSessions() {
		sess.drain()
	}

	done := make(chan struct{})
	go func() {
		s.wg.Wait()
		s.mu.Lock()
		for _, l := range s.loops {
			l.Stop()
		}
		s.loops = nil
		s.mu.Unlock()
		close(done)
	}()

	// Wait for the sessions to end by themselves.
	poll := time.NewTicker(streamPoll)
	defer poll.Stop()
	for ctx.Err() == nil {
		select {
		case <-done:
			s.cancel()
			return nil
		case <-poll.C:
			s.endStreamsIfAlone()
		case <-ctx.Done():
		}
	}

	// The time is up.
	lingering := false
	for _, sess := range s.allSessions() {
		sess.Do(func() {
			sess.abort()
			lingering = lingering || sess.lingering
		})
	}
	if lingering { // PostgreSQL must first end transactions with locks, and canceling their statements needs s.ctx
		s.awaitTransactions(done)
	}

	s.cancel()
	<-done
	return ctx.Err()
}

// awaitTransactions waits up to lockGrace for the aborted sessions to end. After commitGrace, it cancels any running
// commit of a transaction with locks, because the commit would otherwise outlast the locks.
func (s *Server) awaitTransactions(done <-chan struct{}) {
	late := time.AfterFunc(commitGrace, func() {
		for _, sess := range s.allSessions() {
			sess.Do(func() {
				if sess.tx.locks.id != 0 {
					sess.cancel.stopCommit("the node is stopping")
				}
			})
		}
	})
	defer late.Stop()

	select {
	case <-done:
	case <-time.After(lockGrace):
	}
}
