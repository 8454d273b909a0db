package transport

import (
	"context"
	"errors"
)

// Stream sends a snapshot. It has its own connection, so that Raft messages do not wait for the snapshot.
type Stream struct {
	c       *conn
	answers chan struct{} // closed when the connection ends
	stop    func() bool
}

// OpenStream connects to the process of a data directory. The link to it must be up.
func (t *Transport) OpenStream(ctx context.Context, id uint64) (*Stream, error) {
	l := t.linkTo(id)
	if l == nil {
		return nil, errors.New("the member is not connected")
	}
	c, err := t.dial(ctx, l.peer.Number, id, l.tcp.RemoteAddr().String(), dialLimit)
	if err != nil {
		return nil, err
	}

	s := &Stream{c: c, answers: make(chan struct{}, streamAnswers), stop: context.AfterFunc(t.ctx, c.close)}
	go func() {
		defer close(s.answers)
		// A stream has a longer timeout than a link, because an interrupted snapshot transfer has to start again from the
		// beginning.
		_ = c.readAnswers(silenceLimit, func(StatusMessage) {
			select {
			case s.answers <- struct{}{}:
			default:
			}
		})
	}()
	return s, nil
}

// streamAnswers is the number of answers that a stream receives after the handshake. One answers the status message
// that asks for receipts, and the other answers the status message that Flush sends.
const streamAnswers = 2

// OnReceipt makes the stream call report repeatedly while it delivers data.
func (s *Stream) OnReceipt(report func()) { s.c.onReceipt.Store(&report) }

// Send sends a part of the snapshot.
func (s *Stream) Send(chunk Payload) error { return s.c.send(frameChunk, chunk) }

// Flush waits until the other side has processed all parts. It must be called once, after the last part. Close would
// discard the parts that are still in the send buffer, since the kernel resets a closed connection when a receipt
// arrives.
func (s *Stream) Flush() error {
	if err := s.c.sendStatus(); err != nil {
		return err
	}
	for range streamAnswers {
		if _, open := <-s.answers; !open {
			return errors.New("the connection ended before the member had received the snapshot")
		}
	}
	return nil
}

// Close closes the connection.
func (s *Stream) Close() {
	s.stop()
	s.c.close()
}
