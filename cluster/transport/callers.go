package transport

import (
	"bufio"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"sync"
	"time"
)

// Limits on incoming connections: from all non-members ("strangers") together, and from each member.
// When a limit is exceeded, the oldest connection is closed, so idle connections cannot keep a member
// out.
const (
	maxStrangers = 64
	maxPerMember = 16
)

const (
	handshakeLimit = 5 * time.Second  // timeout for the handshake and the first greeting
	silenceLimit   = 10 * time.Second // timeout between two frames; greetings arrive every second
	frameLimit     = time.Minute      // timeout for the rest of a frame that has begun
)

// caller is an incoming connection.
type caller struct {
	net.Conn
	id        uint64 // ID of the member's data directory, 0 for a stranger
	claimedID uint64 // ID that the process claims to have
}

// callers holds the incoming connections, oldest first.
type callers struct {
	mu  sync.Mutex
	all []*caller
}

func (s *callers) add(c net.Conn) *caller {
	caller := &caller{Conn: c}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.all = append(s.all, caller)
	s.enforceLimit(0)
	return caller
}

// enforceLimit closes the oldest connection with the given ID if there are too many of them. The caller must hold mu.
func (s *callers) enforceLimit(id uint64) {
	limit := maxPerMember
	if id == 0 {
		limit = maxStrangers
	}
	for i, c := range slices.Backward(s.all) {
		if c.id != id {
			continue
		}
		if limit--; limit < 0 {
			_ = c.Close()
			s.all = slices.Delete(s.all, i, i+1)
			return
		}
	}
}

// identify records the ID with which a caller was accepted as a member, 0 for a stranger, and the ID that
// it claims to have.
func (s *callers) identify(c *caller, id, claimed uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	c.id, c.claimedID = id, claimed
	s.enforceLimit(id)
}

// has reports whether any caller claims to have the given ID.
func (s *callers) has(id uint64) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.ContainsFunc(s.all, func(c *caller) bool { return c.claimedID == id })
}

// closeStrangers closes the connections of all strangers.
func (s *callers) closeStrangers() { s.remove(func(c *caller) bool { return c.id == 0 }) }

// remove closes the connections that a function selects.
func (s *callers) remove(which func(*caller) bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.all = slices.DeleteFunc(s.all, func(c *caller) bool {
		if !which(c) {
			return false
		}
		_ = c.Close()
		return true
	})
}

// serve handles the frames of a caller until the connection ends.
func (t *Transport) serve(caller *caller) error {
	stop := context.AfterFunc(t.ctx, func() { _ = caller.Close() })
	defer stop()
	c := net.Conn(caller)
	if err := c.SetDeadline(time.Now().Add(handshakeLimit)); err != nil {
		return err
	}
	var certified *tls.Conn
	if t.cfg.TLS != nil {
		certified = tls.Server(c, t.cfg.TLS.config())
		if err := certified.HandshakeContext(t.ctx); err != nil {
			return err
		}
		c = certified
	}
	r := bufio.NewReaderSize(c, 64<<10)
	var begin [len(preamble)]byte
	if _, err := io.ReadFull(r, begin[:]); err != nil {
		return err
	}
	if string(begin[:]) != preamble {
		return errors.New("the caller is not a raftproxy member, or its version is incompatible")
	}
	s := &served{t: t, caller: caller, conn: c, certified: certified}
	for kinds := []frameKind{frameGreeting}; ; kinds = []frameKind{frameGreeting, frameMessages, frameChunk, frameNote} {
		kind, payload, buf, err := readFrame(r, s.buf, kinds...)
		s.buf = buf
		if err == nil {
			err = s.handleFrame(kind, payload)
		}
		if err != nil {
			return err
		}
		if cap(s.buf) > trustedLength {
			s.buf = nil // large frames are rare
		}
		if err := s.await(r); err != nil {
			return err
		}
	}
}

// served is the state of an incoming connection.
type served struct {
	t         *Transport
	caller    *caller
	conn      net.Conn
	certified *tls.Conn // nil without TLS
	buf       []byte
	from      Greeting // last greeting of the caller
	member    bool     // the caller may send Raft messages and snapshots
	traffic   *traffic // nil for a stranger
}

// await waits for the first byte of the next frame.
func (s *served) await(r *bufio.Reader) error {
	if r.Buffered() == 0 {
		if err := s.conn.SetReadDeadline(time.Now().Add(silenceLimit)); err != nil {
			return err
		}
		if _, err := r.Peek(1); err != nil {
			return err
		}
	}
	return s.conn.SetReadDeadline(time.Now().Add(frameLimit))
}

func (s *served) handleFrame(kind frameKind, payload []byte) error {
	if s.traffic != nil {
		s.traffic.received.Add(frameHeader + uint64(len(payload)))
	}
	if kind == frameGreeting {
		return s.handleGreeting(payload)
	}
	if kind == frameNote {
		if notes := s.t.cfg.Notes; notes != nil && s.member {
			notes.Receive(s.from.ID, payload)
		}
		return nil // a new member may send a note before its first greeting as a member
	}
	if !s.member {
		return errors.New("only members may send Raft messages and snapshots")
	}
	receiver := *s.t.receiver.Load()
	switch {
	case kind == frameChunk && receiver == nil:
		return errors.New("the Raft node is not running yet and cannot receive a snapshot")
	case kind == frameChunk:
		return receiver.Chunk(s.from.ID, payload)
	case receiver == nil:
		return nil
	}
	count, err := receiver.Messages(s.from.ID, payload)
	s.traffic.receivedMessages.Add(uint64(count))
	return err
}

func (s *served) handleGreeting(payload []byte) (err error) {
	if s.from, err = decodeGreeting(payload); err != nil {
		return err
	}
	if s.certified != nil {
		if err := checkNumber(s.certified, s.from.Number); err != nil {
			return fmt.Errorf("it claims to be member %d: %w", s.from.Number, err)
		}
	}
	text, member := s.t.cfg.Host.Answer(s.from)
	s.member = member && s.from.ID != 0
	if s.member {
		s.t.callers.identify(s.caller, s.from.ID, s.from.ID)
		s.t.reachable(s.from.Number)
		s.traffic = s.t.trafficWith(s.from.Number)
	} else {
		s.t.callers.identify(s.caller, 0, s.from.ID)
	}
	b := appendGreeting(make([]byte, frameHeader, 1<<10), s.t.greeting(text))
	putHeader(b, frameAnswer)
	if err := s.conn.SetWriteDeadline(time.Now().Add(handshakeLimit)); err != nil {
		return err
	}
	_, err = s.conn.Write(b)
	return err
}
