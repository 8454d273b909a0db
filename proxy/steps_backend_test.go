package proxy

import (
	"bufio"
	"bytes"
	"fmt"
	"io"
	"net"
	"sync"
	"testing"
	"time"

	"github.com/raftproxy/raftproxy/internal/postgres/pgwire"
)

// sharedBackend lets consecutive sessions of one user share a backend, whose start costs more than a conversation.
// Unlike a pooler, it forwards each message unchanged. It keeps only a backend that a session has left idle. Any other
// backend sees the end of its connection, and rolls back its transaction as usual.
type sharedBackend struct {
	idle     net.Conn // nil if the next session needs a new backend
	greeting []byte   // the backend's responses to its startup packet
}

func newSharedBackend(t *testing.T) *sharedBackend {
	b := &sharedBackend{}
	t.Cleanup(func() {
		if b.idle != nil {
			b.idle.Close()
		}
	})
	return b
}

// lend provides the backend for the only session of a relay, which must already have its message hooks. The relay of
// the previous session must have stopped.
func (b *sharedBackend) lend(r *relay, applicationName string) {
	s := &backendSession{owner: b, awaited: 1, synced: true}
	onRequest, onResponse := r.onRequest, r.onResponse
	r.onRequest = func(from *relayStream, msg []byte) []byte { return s.noteRequests(onRequest(from, msg)) }
	r.onResponse = func(from *relayStream, msg []byte) []byte { return onResponse(from, s.noteResponse(msg)) }

	r.openSession = func(upstream string, packet []byte) (_ net.Conn, err error) {
		s.Conn = b.idle
		b.idle = nil
		if s.Conn != nil {
			err = resetBackend(s.Conn, applicationName)
		} else {
			s.Conn, err = sendStartup(upstream, packet)
			if err != nil {
				return nil, err
			}
			b.greeting, err = readUntilReady(s.Conn)
		}
		if err != nil {
			s.Conn.Close()
			return nil, err
		}

		s.responses = io.MultiReader(bytes.NewReader(b.greeting), s.Conn)
		return s, s.SetReadDeadline(time.Time{})
	}
}

// resetBackend removes the state of the previous session, except that custom settings stay defined and become empty.
func resetBackend(c net.Conn, applicationName string) error {
	for _, text := range []string{"DISCARD ALL", "SET application_name = " + applicationName} {
		if _, err := c.Write(query(text)); err != nil {
			return err
		}
		if _, err := readUntilReady(c); err != nil {
			return err
		}
	}
	return nil
}

// readUntilReady returns the responses to the only pending request, which must succeed.
func readUntilReady(c net.Conn) (responses []byte, err error) {
	_ = c.SetReadDeadline(time.Now().Add(wireTimeout))
	s := &relayStream{in: bufio.NewReader(c)}
	for {
		msg, err := s.next()
		if err != nil {
			return nil, err
		}
		responses = append(responses, msg...)

		switch msg[0] {
		case pgwire.ErrorResponse:
			return nil, fmt.Errorf("the server has sent %q", msg)
		case pgwire.ReadyForQuery:
			return responses, nil
		}
	}
}

// backendSession is the connection of one session to a sharedBackend.
type backendSession struct {
	net.Conn
	owner     *sharedBackend
	responses io.Reader // the greeting, and then the connection

	mu      sync.Mutex
	awaited int  // missing ReadyForQuery messages; too high after COPY has ignored a Sync, which only prevents reuse
	synced  bool // the last request has ended its request group
	status  byte // from the last ReadyForQuery
	ended   bool // the connection is closed, or belongs to the owner again
}

func (s *backendSession) Read(b []byte) (int, error) { return s.responses.Read(b) }

func (s *backendSession) noteRequests(msgs []byte) []byte {
	s.mu.Lock()
	defer s.mu.Unlock()
	for rest := msgs; len(rest) > 0; {
		typ, size := pgwire.Header(rest)
		rest = rest[size:]
		s.synced = typ == pgwire.Query || typ == pgwire.Sync
		if s.synced {
			s.awaited++
		}
	}
	return msgs
}

func (s *backendSession) noteResponse(msg []byte) []byte {
	s.mu.Lock()
	defer s.mu.Unlock()
	if msg[0] == pgwire.ReadyForQuery {
		s.awaited--
		s.status = msg[pgwire.HeaderSize]
	}
	return msg
}

// CloseWrite ends the session, and returns an idle backend to the owner.
func (s *backendSession) CloseWrite() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	idle := s.synced && s.awaited == 0 && s.status == 'I'
	if s.ended || !idle {
		return closeWrite(s.Conn)
	}

	s.ended = true
	s.owner.idle = s.Conn
	return s.SetReadDeadline(time.Now()) // ends the relay's wait for responses
}

func (s *backendSession) Close() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.ended {
		return nil
	}
	s.ended = true
	return s.Conn.Close()
}
