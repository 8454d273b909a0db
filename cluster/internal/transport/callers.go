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

// Limits on the number of incoming connections. maxStrangers applies to all non-members ("strangers") together, and
// maxPerMember to each member. When a limit is exceeded, the oldest connection is closed rather than the newest, so
// that idle connections cannot prevent a member from connecting.
const (
	maxStrangers = 64
	maxPerMember = 16
)

const (
	handshakeLimit = 5 * time.Second  // timeout for the handshake and the first status message
	silenceLimit   = 10 * time.Second // timeout for any later data
	// receiptInterval is the minimum time that must pass after a receipt or an answer before served.Read sends the next
	// receipt.
	receiptInterval = 500 * time.Millisecond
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

// enforceLimit closes the oldest connection from the given ID if that ID has more connections than its limit allows. ID
// 0 stands for all strangers. mu must be held.
func (s *callers) enforceLimit(id uint64) {
	limit := maxPerMember
	if id == 0 {
		limit = maxStrangers
	}

	for i, c := range slices.Backward(s.all) {
		if c.id != id {
			continue
		}
		limit--
		if limit < 0 {
			_ = c.Close()
			s.all = slices.Delete(s.all, i, i+1)
			return
		}
	}
}

// identify records who is at the other end of c. id is the data directory ID of the member, or 0 if the process was not
// accepted as a member. claimed is the ID that the process claims to have.
func (s *callers) identify(c *caller, id, claimed uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	c.id = id
	c.claimedID = claimed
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

// remove closes and forgets every connection for which the given function returns true.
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

	counted := &meter{Conn: caller, traffic: new(traffic)}
	c := net.Conn(counted)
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

	s := &served{t: t, caller: caller, conn: c, certified: certified, meter: counted}
	r := bufio.NewReaderSize(s, 64<<10)
	var begin [len(preamble)]byte
	if _, err := io.ReadFull(r, begin[:]); err != nil {
		return err
	}
	if string(begin[:]) != preamble {
		return errors.New("the caller is not a raftproxy member, or its version is incompatible")
	}

	// Check the user only now, so that a health check of the port causes no warning.
	if t.cfg.Admit != nil {
		if err := t.cfg.Admit(t.listener.Addr(), caller.Conn); err != nil {
			t.warnings.Pass("user", t.cfg.Logger.Warn()).Err(err).
				Msg("refused a connection to raft-address: if it is from a member, add its user to local-users, " +
					"or give the members certificates")
			return err
		}
	}

	later := []frameKind{frameStatus, frameDelta, frameMessages, frameChunk, frameNote}
	for kinds := []frameKind{frameStatus}; ; kinds = later {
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
	}
}

// served is the state of an incoming connection.
type served struct {
	t         *Transport
	caller    *caller
	conn      net.Conn
	certified *tls.Conn // nil without TLS
	meter     *meter
	buf       []byte
	from      StatusMessage // last status message of the caller
	member    bool          // the caller may send Raft messages and snapshots
	traffic   *traffic      // nil for a stranger

	statuses, answers statusCodec
	deltas            bool      // the caller has sent a delta, so it expects receipts
	repliedAt         time.Time // time of the last answer or receipt; zero during the handshake
}

// Read reads from the connection. First it sends a receipt for the data that has arrived, if one is due.
func (s *served) Read(b []byte) (int, error) {
	if s.repliedAt.IsZero() {
		return s.conn.Read(b)
	}

	now := time.Now()
	if s.deltas && now.Sub(s.repliedAt) > receiptInterval {
		if err := s.reply(frameReceipt, nil); err != nil {
			return 0, err
		}
	}

	if err := s.conn.SetReadDeadline(now.Add(silenceLimit)); err != nil {
		return 0, err
	}
	return s.conn.Read(b)
}

// reply sends a frame to the caller.
func (s *served) reply(kind frameKind, payload []byte) error {
	b := append(make([]byte, frameHeader, frameHeader+len(payload)), payload...)
	putHeader(b, kind)
	s.repliedAt = time.Now()
	if err := s.conn.SetWriteDeadline(s.repliedAt.Add(handshakeLimit)); err != nil {
		return err
	}
	_, err := s.conn.Write(b)
	return err
}

func (s *served) handleFrame(kind frameKind, payload []byte) error {
	if kind == frameStatus || kind == frameDelta {
		s.deltas = kind == frameDelta
		return s.handleStatus(payload)
	}
	if kind == frameNote {
		if notes := s.t.cfg.Notes; notes != nil && s.member {
			notes.Receive(s.from.ID, payload)
		}
		return nil // a new member may send a note before its first status message as a member
	}

	if !s.member {
		return errors.New("only members may send Raft messages and snapshots")
	}

	receiver := *s.t.receiver.Load()
	switch {
	case kind == frameChunk && receiver == nil:
		return errors.New("the Raft node is not running yet and cannot receive a snapshot")
	case kind == frameChunk:
		if s.deltas { // storing the chunk may take long, and the caller must know that the stream delivers data
			if err := s.reply(frameReceipt, nil); err != nil {
				return err
			}
		}
		return receiver.Chunk(s.from.ID, payload)
	case receiver == nil:
		return nil
	}

	count, err := receiver.Messages(s.from.ID, payload)
	s.traffic.receivedMessages.Add(uint64(count))
	return err
}

func (s *served) handleStatus(payload []byte) (err error) {
	s.from, err = s.statuses.decode(payload, s.deltas)
	if err != nil {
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
		if s.traffic == nil {
			s.traffic = s.t.trafficWith(s.from.Number)
			s.meter.assign(s.traffic)
		}
	} else {
		s.t.callers.identify(s.caller, 0, s.from.ID)
	}

	kind := frameAnswer
	if s.deltas {
		kind = frameDelta
	}
	return s.reply(kind, s.answers.encode(s.t.status(text), s.deltas))
}
