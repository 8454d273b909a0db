package transport

import (
	"bufio"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"sync"
	"sync/atomic"
	"time"
)

const (
	answerLimit = 3 * time.Second // timeout for the handshake and the first answer
	// stallLimit is how long a connection may go without an answer or a receipt before it is considered dead. Writes have
	// no deadline of their own, so sending a frame may take arbitrarily long, provided that its bytes keep reaching the
	// other side.
	stallLimit = 2500 * time.Millisecond
)

// conn is an outgoing connection. Any goroutine may send on it.
type conn struct {
	t       *Transport
	tcp     net.Conn
	conn    net.Conn // tcp, or TLS over it
	reader  *bufio.Reader
	buf     []byte        // buffer for received frames
	answers statusCodec   // decodes the answers
	peer    StatusMessage // process on the other side
	since   time.Time     // end of the handshake
	closed  atomic.Bool
	traffic *traffic

	usedBySend atomic.Bool // Send has chosen this connection at least once
	onReceipt  atomic.Pointer[func()]

	// notes queues the notes that are waiting to be sent. It is nil unless this connection is an express link.
	notes chan []byte

	statuses   statusCodec // encodes the status messages; only one goroutine sends them
	mu         sync.Mutex
	unanswered []time.Time // times of the status messages without an answer, oldest first

	// writing is a semaphore that a goroutine holds while it writes to conn. It is a channel rather than a mutex, because
	// the fake clock of a simulation does not advance while a goroutine is blocked on a mutex.
	writing chan struct{}
	out     []byte
}

// dial connects to address and performs the handshake. The process at that address must have the given member number
// and data directory ID. A number or ID of zero matches any process. limit is the timeout for connecting, and does not
// cover the handshake.
func (t *Transport) dial(ctx context.Context, number, id uint64, address string, limit time.Duration) (*conn, error) {
	tcp, err := t.connect(ctx, address, limit)
	if err != nil {
		return nil, err
	}

	traffic := t.trafficWith(number)
	c := &conn{
		t:       t,
		tcp:     tcp,
		conn:    &meter{Conn: tcp, traffic: traffic},
		traffic: traffic,
		writing: make(chan struct{}, 1),
	}

	stop := context.AfterFunc(ctx, c.close)
	defer stop()
	if err := c.handshake(number, id); err != nil {
		c.close()
		switch {
		case errors.Is(err, io.EOF):
			err = errors.New("it closed the connection: either both sides must use TLS, or neither")
		case errors.Is(err, os.ErrDeadlineExceeded): // the first TLS message fills a whole packet
			err = errors.New("the handshake timed out: the port may not be a Raft port (raft-address), the process may be " +
				"frozen, or a wrong MTU may drop large packets")
		}
		return nil, fmt.Errorf("%s responds, but %w", address, err)
	}
	return c, nil
}

// handshake sends the first status message, and checks that the answering process has the expected member number and
// data directory ID, as described for dial.
func (c *conn) handshake(number, id uint64) error {
	if err := c.tcp.SetDeadline(time.Now().Add(answerLimit)); err != nil {
		return err
	}

	if c.t.cfg.TLS != nil {
		secure := tls.Client(c.conn, c.t.cfg.TLS.clientConfig(number))
		if err := secure.Handshake(); err != nil {
			return err
		}
		if number != 0 { // verify the member before sending anything
			if err := checkNumber(secure, number); err != nil {
				return err
			}
		}
		c.conn = secure
	}

	c.reader = bufio.NewReaderSize(c.conn, 4<<10)
	if _, err := c.conn.Write([]byte(preamble)); err != nil {
		return err
	}
	if err := c.sendStatus(); err != nil {
		return err
	}
	peer, _, err := c.read(frameAnswer)
	if err != nil {
		return err
	}

	if number != 0 && peer.Number != number {
		return fmt.Errorf("it is member %d, not member %d", peer.Number, number)
	}
	if secure, ok := c.conn.(*tls.Conn); ok && number == 0 {
		if err := checkNumber(secure, peer.Number); err != nil {
			return fmt.Errorf("it claims to be member %d: %w", peer.Number, err)
		}
	}

	c.t.cfg.Host.Answered(peer)
	if !(Peer{ID: id}).matches(peer.ID) {
		return errors.New("it has a different data directory")
	}

	c.peer = peer
	c.since = time.Now()
	if err := c.sendStatus(); err != nil { // the first delta asks for receipts
		return err
	}
	return c.tcp.SetDeadline(time.Time{})
}

func (c *conn) close() {
	c.closed.Store(true)
	_ = c.tcp.Close()
}

// read reads a frame of one of the given kinds. isAnswer is false for a receipt.
func (c *conn) read(kinds ...frameKind) (peer StatusMessage, isAnswer bool, err error) {
	kind, payload, buf, err := readFrame(c.reader, c.buf, kinds...)
	c.buf = buf
	if err != nil || kind == frameReceipt {
		return StatusMessage{}, false, err
	}

	var asked time.Time
	c.mu.Lock()
	if len(c.unanswered) > 0 {
		asked = c.unanswered[0]
		c.traffic.addRoundTrip(time.Since(asked))
		c.unanswered = c.unanswered[1:]
	}
	c.mu.Unlock()

	peer, err = c.answers.decode(payload, kind == frameDelta)
	peer.Asked = asked
	return peer, true, err
}

// readAnswers calls answered for each answer that arrives, until the connection fails or the other side has been silent
// for longer than limit. readAnswers then closes the connection, which also interrupts any blocked write.
func (c *conn) readAnswers(limit time.Duration, answered func(StatusMessage)) error {
	defer c.close()
	for {
		if err := c.conn.SetReadDeadline(time.Now().Add(limit)); err != nil {
			return err
		}

		peer, isAnswer, err := c.read(frameAnswer, frameDelta, frameReceipt)
		switch {
		case err != nil:
			return err
		case !isAnswer:
			if report := c.onReceipt.Load(); report != nil {
				(*report)()
			}
		case peer.ID != c.peer.ID:
			return errors.New("another process responded") // reconnect, so that the handshake verifies that process
		default:
			answered(peer)
		}
	}
}

// backlogged reports whether a status message has been waiting for its answer for more than half of statusInterval.
func (c *conn) backlogged() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return len(c.unanswered) > 0 && time.Since(c.unanswered[0]) > statusInterval/2
}

func (c *conn) sendStatus() error {
	kind := frameStatus
	if !c.since.IsZero() {
		kind = frameDelta
	}
	payload := c.statuses.encode(c.t.status(c.t.cfg.Host.StatusText()), kind == frameDelta)

	c.mu.Lock()
	c.unanswered = append(c.unanswered, time.Now())
	c.mu.Unlock()
	return c.send(kind, bytesPayload(payload))
}

// sendMessages sends a batch of Raft messages. messages is the number of messages in the batch.
func (c *conn) sendMessages(batch Payload, messages int) error {
	err := c.send(frameMessages, batch)
	if err == nil {
		c.traffic.sentMessages.Add(uint64(messages))
	}
	return err
}

// send sends one frame.
func (c *conn) send(kind frameKind, payload Payload) error {
	c.writing <- struct{}{}
	defer func() { <-c.writing }()

	size := payload.Size
	if size > kind.limit() {
		return fmt.Errorf("a frame of kind %q would have %d bytes, %d are allowed", byte(kind), size, kind.limit())
	}

	if cap(c.out) < frameHeader+size {
		c.out = make([]byte, frameHeader+size)
	}
	b := c.out[:frameHeader+size]
	n, err := payload.MarshalTo(b[frameHeader:])
	if err != nil {
		return err
	}
	b = b[:frameHeader+n]
	putHeader(b, kind)

	if cap(c.out) > trustedLength {
		c.out = nil
	}

	_, err = c.conn.Write(b)
	return err
}
