package startup

import (
	"bytes"
	"crypto/tls"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/raftproxy/raftproxy/internal/postgres/pgwire"
	"github.com/raftproxy/raftproxy/internal/sqlstate"
	"github.com/raftproxy/raftproxy/proxy/internal/netloop"
)

// maxStartupPacket is PostgreSQL's own limit of 10,000 bytes, plus the length field, which PostgreSQL does not count.
const maxStartupPacket = 4 + 10_000

// maxEarlyData is the maximum number of bytes to discard if a client sends data before it has received the answer to
// its encryption request. The value is the size of PostgreSQL's receive buffer.
const maxEarlyData = 8 << 10

// recordHandshake is the first byte of a TLS handshake. A startup packet cannot begin with this byte, because the
// packet's length field would then be far beyond maxStartupPacket.
const recordHandshake = 0x16

// Packet is the first packet of a connection after any encryption requests: a startup packet or a CancelRequest.
type Packet struct {
	Conn      net.Conn // the client's connection, with TLS if that was negotiated
	Raw       []byte   // the packet as received
	CancelKey []byte   // process ID and secret key of a CancelRequest, otherwise nil
	asked     []uint32 // types of encryption that the client has requested
	answer    []byte   // what AwaitAnswer has read from the server
	screened  []byte   // replaces Raw if the login is going to be refused; see Screen
}

var errStartup = errors.New("invalid startup packet")

// Read reads from c until it has a startup packet or a CancelRequest, and negotiates encryption on the way. It
// does not read beyond the packet. The caller must set a deadline.
//
// Even after an error, st.Conn is the connection on which to answer the client. If the error contains a
// *sqlstate.Error, the caller must send it to the client. After any other error the caller must close the connection
// without an answer, as PostgreSQL does.
func Read(c net.Conn, a *Rules) (st *Packet, err error) {
	st = &Packet{Conn: c}
	defer func() {
		if err != nil {
			st.discard()
		}
	}()

	err = st.readPacket()
	if errors.Is(err, errDirectTLS) {
		err = st.encrypt(a, st.Raw)
		if err == nil {
			err = st.readPacket()
		}
	}

	// A client may request GSSAPI and TLS before it sends its startup packet.
	for err == nil {
		switch binary.BigEndian.Uint32(st.Raw[4:]) {
		case pgwire.CodeSSLRequest, pgwire.CodeGSSENCRequest:
			err = st.answerRequest(a)
			if err == nil {
				err = st.readPacket()
			}
		case pgwire.CodeCancelRequest:
			// Secret keys have 4 bytes in protocol 3.0 and up to 256 in 3.2.
			if n := len(st.Raw) - 12; n < 4 || n > 256 {
				return st, errStartup
			}
			st.CancelKey = st.Raw[8:]
			return st, nil
		default:
			return st, nil
		}
	}
	return st, err
}

// answerRequest answers a request for encryption. It accepts TLS if TLS is configured, and always declines GSSAPI. As
// in PostgreSQL, a client may request each type of encryption once, and may request neither type after TLS has begun.
// The client must also send no data before it has received the answer. A man in the middle could have injected such
// data, and the data would then be mistaken for the client's own.
func (st *Packet) answerRequest(a *Rules) error {
	kind := binary.BigEndian.Uint32(st.Raw[4:])
	if st.TLS() != nil || slices.Contains(st.asked, kind) {
		return fmt.Errorf("%w: repeated request for encryption: %w", errStartup, &sqlstate.Error{
			State:   sqlstate.FeatureNotSupported,
			Message: fmt.Sprintf("unsupported frontend protocol %d.%d", kind>>16, kind&0xffff),
			Detail:  "The client requested encryption a second time.",
		})
	}

	st.asked = append(st.asked, kind)
	early, err := st.discardEarlyData()
	if err != nil {
		return err
	}

	if kind != pgwire.CodeSSLRequest || a.client == nil || isUnix(st.Conn.RemoteAddr()) {
		_, err = st.Conn.Write([]byte{'N'})
	} else {
		_, err = st.Conn.Write([]byte{'S'})
		if err == nil {
			err = st.encrypt(a, nil)
		}
	}

	if err == nil && early {
		e := errEarlyData
		if kind == pgwire.CodeGSSENCRequest {
			e.Message = "received unencrypted data after GSSAPI encryption request"
		}
		return fmt.Errorf("%w: unencrypted data after a request for encryption: %w", errStartup, &e)
	}
	return err
}

// errEarlyData is PostgreSQL's own error for data after an SSLRequest.
var errEarlyData = sqlstate.Error{
	State:   sqlstate.ProtocolViolation,
	Message: "received unencrypted data after SSL request",
	Detail:  "This could be either a client-software bug or evidence of an attempted man-in-the-middle attack.",
}

// discardEarlyData discards data that the client has already sent, so that none of this data can enter the TLS
// handshake or be mistaken for a startup packet. It reports whether there was any such data.
func (st *Packet) discardEarlyData() (found bool, err error) {
	socket, ok := st.Conn.(syscall.Conn)
	if !ok {
		return false, nil
	}
	raw, err := socket.SyscallConn()
	if err != nil {
		return false, err
	}

	buf := make([]byte, maxEarlyData)
	n := 0
	if err := raw.Control(func(fd uintptr) { n, _, _ = unix.Recvfrom(int(fd), buf, unix.MSG_DONTWAIT) }); err != nil {
		return false, err
	}
	return n > 0, nil
}

// discard discards received data before the connection is closed. If unread data remains, closing the socket
// resets the connection, and the client may lose the last message.
func (st *Packet) discard() { _, _ = st.discardEarlyData() }

// encrypt performs the TLS handshake. begun is the part of the handshake that has already been read.
func (st *Packet) encrypt(a *Rules, begun []byte) error {
	if a.client == nil || isUnix(st.Conn.RemoteAddr()) {
		return fmt.Errorf("%w: TLS is not available on this connection", errStartup)
	}
	secure, err := acceptTLS(st.Conn, begun, a.client)
	if err == nil {
		st.Conn = secure
	}
	return err
}

// TLS returns the connection if it is encrypted, and nil otherwise. Do not write to the result: only st.Conn limits
// the size of the records.
func (st *Packet) TLS() *tls.Conn {
	if secure, ok := st.Conn.(netloop.ServerConn); ok {
		return secure.Conn
	}
	secure, _ := st.Conn.(*tls.Conn)
	return secure
}

// errDirectTLS is returned if a client begins with a TLS handshake. Packet.Raw then contains the bytes read so far.
var errDirectTLS = fmt.Errorf("%w: it is a TLS handshake", errStartup)

// readPacket reads one packet into Raw.
func (st *Packet) readPacket() error {
	size := make([]byte, 4)
	if _, err := io.ReadFull(st.Conn, size); err != nil {
		return err
	}
	if size[0] == recordHandshake && st.TLS() == nil {
		st.Raw = size
		return errDirectTLS
	}

	if start := string(size); start == "PROX" || start == "\r\n\r\n" { // versions 1 and 2 of the header
		return fmt.Errorf("%w: %w", errStartup, &sqlstate.Error{
			State:   sqlstate.ProtocolViolation,
			Message: "raftproxy does not support the PROXY protocol",
			Hint:    "Turn off the PROXY protocol in the load balancer.",
		})
	}

	n := binary.BigEndian.Uint32(size)
	if n < 8 || n > maxStartupPacket {
		return fmt.Errorf("%w: length %d", errStartup, n)
	}

	st.Raw = make([]byte, n)
	copy(st.Raw, size)
	_, err := io.ReadFull(st.Conn, st.Raw[4:])
	return err
}

// maxName is the maximum length of a user name in bytes. PostgreSQL truncates longer names.
const maxName = 63

// User returns the name of the user that PostgreSQL will log in, or "".
func (st *Packet) User() string {
	name := st.Parameter("user")
	return name[:min(len(name), maxName)]
}

// Replication reports whether this is a replication connection, and whether it is a physical one, which runs no
// SQL. If the parameter occurs several times, PostgreSQL evaluates each value: a single "database" is enough
// for a connection that runs SQL.
func (st *Packet) Replication() (replicates, noSQL bool) {
	for name, value := range st.parameters {
		if name == "replication" && value == "database" {
			return true, false
		}
	}
	switch v := st.Parameter("replication"); strings.ToLower(v) {
	case "", "0", "f", "fa", "fal", "fals", "false", "n", "no", "of", "off":
		return false, false
	}
	return true, true
}

// Parameter returns the value of a parameter in the startup packet, or "". If the parameter occurs several
// times, the last value counts, as in PostgreSQL.
func (st *Packet) Parameter(key string) (last string) {
	for name, value := range st.parameters {
		if name == key {
			last = value
		}
	}
	return last
}

// parameters iterates over the parameters in the startup packet.
func (st *Packet) parameters(yield func(name, value string) bool) {
	for rest := st.Raw[8:]; ; {
		name, more, ok := bytes.Cut(rest, []byte{0})
		value, after, ok2 := bytes.Cut(more, []byte{0})
		if !ok || !ok2 || len(name) == 0 || !yield(string(name), string(value)) {
			return
		}
		rest = after
	}
}
