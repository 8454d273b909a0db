package proxy

import (
	"bytes"
	"errors"
	"testing"

	"github.com/raftproxy/raftproxy/internal/testing/wiretest"
	"github.com/raftproxy/raftproxy/proxy/internal/startup"
	"github.com/raftproxy/raftproxy/sqlrewrite"
)

// pieces splits data into pieces, whose lengths are derived from the successive bytes of the cuts parameter.
func pieces(data, cuts []byte) [][]byte {
	var out [][]byte
	for i := 0; len(data) > 0; i++ {
		n := len(data)
		if len(cuts) > 0 {
			n = min(n, 1+int(cuts[i%len(cuts)]))
		}
		out = append(out, bytes.Clone(data[:n]))
		data = data[n:]
	}
	return out
}

// FuzzFrames checks that arbitrary bytes without a call are forwarded unchanged in both directions, however they are
// split. Only an incomplete message may be held back.
func FuzzFrames(f *testing.F) {
	f.Add([]byte("Q\x00\x00\x00\x0dSELECT 1\x00X\x00\x00\x00\x04"), []byte{0})
	f.Add([]byte("P\x00\x00\x00\x10\x00SELECT 1\x00\x00\x00B\x00\x00\x00\x0c\x00\x00\x00\x00\x00\x00\x00\x00"+
		"E\x00\x00\x00\x09\x00\x00\x00\x00\x00S\x00\x00\x00\x04"), []byte{3, 1})
	f.Add([]byte("Q\x00\x00\x00\x00"), []byte{2})
	f.Add([]byte("Z\x00\x00\x00\x05TS\x00\x00\x00\x18client_encoding\x00UTF8\x00E\x00\x00\x00\x05\x00"), []byte{1, 4})
	f.Add([]byte("d\xff\xff\xff\xff"), []byte{200})

	f.Fuzz(func(t *testing.T, data, cuts []byte) {
		if sqlrewrite.Mentions(data) {
			t.Skip() // the data may contain a call, for which the session would wait for a server
		}

		srv, err := New(Config{Upstream: "127.0.0.1:1", Table: wiretest.NewTable()})
		if err != nil {
			t.Fatal(err)
		}
		var toServer, toClient bytes.Buffer
		s := newSession(&srv.shared, &fakeConn{write: func(b []byte) { toClient.Write(b) }},
			&fakeConn{write: func(b []byte) { toServer.Write(b) }}, "")
		s.server = &startup.Upstream{Address: "127.0.0.1:1"}
		s.pending.closed = true // the fake server never responds, so make waits for it fail at once

		for _, p := range pieces(data, cuts) {
			if err := s.clientSays(bytes.Clone(p)); errors.Is(err, errTerminated) {
				// The input uses a named portal, so the session first waited for the server's pending responses. That
				// wait always fails here, and ends the session.
				return
			} else if err != nil {
				t.Fatal(err)
			}
			if err := s.serverSays(p); err != nil {
				t.Fatal(err)
			}
		}

		if got := append(toServer.Bytes(), s.requests.held...); !bytes.Equal(got, data) {
			t.Errorf("the server got %q, want %q", got, data)
		}
		if got := append(toClient.Bytes(), s.responses.header[:s.responses.partial]...); !bytes.Equal(got, data) {
			t.Errorf("the client got %q, want %q", got, data)
		}
	})
}
