package oracle

import (
	"bufio"
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"regexp"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/raftproxy/raftproxy/internal/testing/wiretest"
)

// timeouts counts the responses that did not arrive in time. TestMain checks it, because a comparison would not notice
// a timeout that occurs on both sides.
var timeouts atomic.Int64

// conn is an authenticated client connection.
type conn struct {
	c      net.Conn
	r      *bufio.Reader
	out    []byte // messages that were not sent yet
	status byte   // transaction status from the last ReadyForQuery
	synced bool   // the messages that await a response include a Sync
	names  *names
	err    error // the error that ended the connection
}

// names maps OIDs of user-defined objects, which differ between databases, to names.
type names struct {
	known map[uint32]string // objects that the setup SQL has created
	seen  map[uint32]string // other objects, numbered in the order of their appearance
}

func (n *names) of(oid uint32) string {
	if oid < 16384 {
		return strconv.Itoa(int(oid))
	}
	if name := n.known[oid]; name != "" {
		return name
	}
	if n.seen[oid] == "" {
		n.seen[oid] = fmt.Sprintf("new%d", len(n.seen)+1)
	}
	return n.seen[oid]
}

func dial(network, addr, database string, n *names) (*conn, error) {
	c, err := net.DialTimeout(network, addr, *timeout)
	if err != nil {
		return nil, err
	}
	w := &conn{c: c, r: bufio.NewReader(c), names: n}
	w.out = wiretest.Startup(3<<16, "user", "postgres", "database", database, "application_name", "oracle")
	said := w.until('Z')
	if w.err != nil || w.status != 'I' {
		_ = c.Close()
		return nil, fmt.Errorf("login at %s: %v %v", addr, said, w.err)
	}
	return w, nil
}

// message adds a message to the output buffer. Each part is a string (written with a terminating zero byte), a byte, a
// byte slice, an int16 or an int32.
func (w *conn) message(typ byte, parts ...any) {
	start := len(w.out)
	w.synced = w.synced || typ == 'S'
	w.out = append(w.out, typ, 0, 0, 0, 0)
	for _, p := range parts {
		switch p := p.(type) {
		case string:
			w.out = append(append(w.out, p...), 0)
		case []byte:
			w.out = append(w.out, p...)
		case byte:
			w.out = append(w.out, p)
		case int16:
			w.out = binary.BigEndian.AppendUint16(w.out, uint16(p))
		case int32:
			w.out = binary.BigEndian.AppendUint32(w.out, uint32(p))
		}
	}
	binary.BigEndian.PutUint32(w.out[start+1:], uint32(len(w.out)-start-1))
}

// until sends the buffered messages and returns the responses up to a message of one of the given types. If the server
// starts a COPY FROM STDIN, it replies with CopyFail.
func (w *conn) until(types ...byte) (said []string) {
	if w.err != nil {
		return nil
	}

	_ = w.c.SetDeadline(time.Now().Add(*timeout))
	_, w.err = w.c.Write(w.out)
	if w.err != nil {
		return []string{"end: " + w.err.Error()}
	}
	w.out = nil
	defer func() { w.synced = false }()

	for {
		typ, body, err := wiretest.Read(w.r)
		if err != nil {
			if errors.Is(err, os.ErrDeadlineExceeded) {
				timeouts.Add(1)
			}
			w.err = err
			if err != io.EOF {
				return append(said, "end: timeout")
			}
			return append(said, "end: connection closed")
		}

		if typ == 'Z' {
			w.status = body[0]
		}
		if typ != 'K' && typ != 'R' {
			said = append(said, w.names.transcribe(typ, body))
		}

		if typ == 'G' {
			w.message('f', "no data")
			if w.synced {
				w.message('S') // send another Sync: the server ignored the first one during the COPY
			}
			_, w.err = w.c.Write(w.out)
			if w.err != nil {
				return said
			}
			w.out = nil
		}
		if bytes.IndexByte(types, typ) >= 0 {
			return said
		}
	}
}

// query runs a simple query.
func (w *conn) query(text string) []string {
	w.message('Q', text)
	return w.until('Z')
}

// transcribe returns a line that describes a server message.
func (n *names) transcribe(typ byte, body []byte) string {
	severity := ""
	t := wiretest.Transcript{Type: n.of, Quote: func(b []byte) string { return strconv.Quote(string(b)) }, Table: true}
	// Include the untranslated severity (field V) only if it differs from the translated one (field S).
	t.Field = func(typ byte, value string) (string, bool) {
		switch typ {
		case 'S':
			severity = value
		case 'V':
			return value, value != severity
		case 'W':
			value = strings.TrimRight(ownContext.ReplaceAllString(value, ""), "\n")
			return value, value != ""
		}
		return value, true
	}
	return t.Line(typ, body)
}

// ownContext matches a line of an error context that refers to the oracle's functions.
var ownContext = regexp.MustCompile(
	`(?m)^(PL/pgSQL function (public\.raftable|raftable|harness\.)\w*\(.*|SQL function "raftable".*|` +
		`SQL statement "([^"]*\bharness\.[^"]*|SELECT public\.raftable[^"]*)"|PL/pgSQL assignment "[^"]*")\n?`)
