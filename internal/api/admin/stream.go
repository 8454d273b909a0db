package admin

import (
	"errors"
	"net/http"
	"sync"
	"time"
)

var errEvicted = errors.New("the node needs the memory of this version of the table")

// streamWriter extends the write deadline before it writes each part of a long response. There is no time limit for the
// response as a whole.
type streamWriter struct {
	http.ResponseWriter
	begun bool // the response can no longer be an error

	mu  sync.Mutex
	err error // if not nil, writes fail and the deadline no longer changes
}

// streamTable returns a writer for a response that contains the whole table. Such a response pins one version of the
// table in memory. If the node needs that memory back, all writes to the response fail, including a write that is
// currently blocked. Call streamTable before reading the table, and call done before the handler returns.
func (s *Server) streamTable(r *request) (stream *streamWriter, done func()) {
	stream = &streamWriter{ResponseWriter: r.w}
	stop := func() {}
	if p, err := r.table.Picture(); err == nil { // after an error, the handler cannot read the table either
		client, path := r.RemoteAddr, r.URL.Path
		stop = p.OnShortage(func() {
			s.o.Logger.Warn().Str("client", client).Str("path", path).
				Msg("memory is short, so an HTTP response with an old version of the table was aborted")
			go stream.evict()
		})
	}

	return stream, func() {
		stop()
		stream.mu.Lock()
		defer stream.mu.Unlock()
		stream.err = errors.New("the handler has returned")
	}
}

func (s *streamWriter) evict() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.err == nil {
		s.err = errEvicted
		_ = http.NewResponseController(s.ResponseWriter).SetWriteDeadline(time.Now())
	}
}

func (s *streamWriter) Write(b []byte) (int, error) {
	s.mu.Lock()
	err := s.err
	if err == nil {
		_ = http.NewResponseController(s.ResponseWriter).SetWriteDeadline(time.Now().Add(responseTimeout))
	}
	s.mu.Unlock()

	if err != nil {
		return 0, err
	}

	s.begun = true
	return s.ResponseWriter.Write(b)
}
