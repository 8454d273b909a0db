package startup

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net"
	"syscall"
	"time"

	"github.com/raftproxy/raftproxy/internal/certs"
	"github.com/raftproxy/raftproxy/internal/postgres/pgwire"
	"github.com/raftproxy/raftproxy/proxy/internal/netloop"
)

// ClientTLSMode determines whether clients can or must use TLS. It applies to TCP only: as in PostgreSQL, unix
// sockets have no TLS.
type ClientTLSMode string

// The values of ClientTLSMode. The empty string means ClientTLSOff.
const (
	ClientTLSOff     ClientTLSMode = "off"
	ClientTLSAllow   ClientTLSMode = "allow"   // for clients that request it
	ClientTLSRequire ClientTLSMode = "require" // clients without TLS are refused, except for cancel requests
)

// ClientTLS configures the encryption of client connections.
type ClientTLS struct {
	Mode ClientTLSMode
	// CertFile contains raftproxy's certificate, followed by any intermediate certificates. KeyFile contains its key.
	CertFile, KeyFile string
	// CAFile contains the CAs for client certificates. A client whose certificate is from another
	// CA is refused; a client without a certificate is not. Empty: clients are not asked for a certificate.
	CAFile string
}

// UpstreamTLSMode is libpq's sslmode for the connections to PostgreSQL. It applies to TCP only.
type UpstreamTLSMode string

// The values of UpstreamTLSMode. The empty string means UpstreamTLSDisable.
const (
	UpstreamTLSDisable    UpstreamTLSMode = "disable"
	UpstreamTLSPrefer     UpstreamTLSMode = "prefer"      // TLS if PostgreSQL supports it
	UpstreamTLSRequire    UpstreamTLSMode = "require"     // TLS with any certificate; with a CAFile the same as verify-ca
	UpstreamTLSVerifyCA   UpstreamTLSMode = "verify-ca"   // the certificate must be from a CA in CAFile
	UpstreamTLSVerifyFull UpstreamTLSMode = "verify-full" // the certificate must also match the host name in Upstream
)

// UpstreamTLS configures the encryption of the connections to PostgreSQL.
type UpstreamTLS struct {
	Mode UpstreamTLSMode
	// CAFile contains the CAs for PostgreSQL's certificate. If it is empty, verify-full uses the system's
	// CAs.
	CAFile string
	// CertFile and KeyFile are the certificate that raftproxy presents to PostgreSQL, and its key. Empty: no certificate.
	CertFile, KeyFile string
}

// config returns the TLS configuration of client connections, or nil if they have no TLS.
func (t ClientTLS) config() (*tls.Config, error) {
	switch t.Mode {
	case "", ClientTLSOff:
		return nil, nil
	case ClientTLSAllow, ClientTLSRequire:
	default:
		return nil, fmt.Errorf("unknown mode %q", t.Mode)
	}

	cert, err := certs.Pair(t.CertFile, t.KeyFile)
	if err != nil {
		return nil, err
	}

	c := &tls.Config{
		MinVersion:   tls.VersionTLS12,
		Certificates: []tls.Certificate{cert},
		NextProtos:   []string{pgwire.ALPN},
		// Connections are long-lived, so session resumption would gain nothing, and it would let a client keep the
		// rights of an old certificate.
		SessionTicketsDisabled: true,
		// Go would begin with small records. libpq reads one record at a time, and PHP expects a whole notification
		// from one read.
		DynamicRecordSizingDisabled: true,
	}

	if t.CAFile != "" {
		c.ClientAuth = tls.VerifyClientCertIfGiven
		c.ClientCAs, err = certs.LoadCAs(t.CAFile)
		if err != nil {
			return nil, err
		}
	}
	return c, nil
}

// config returns the TLS configuration of the connections to PostgreSQL, or nil if they have no TLS.
func (t UpstreamTLS) config(upstream string) (*tls.Config, error) {
	mode := t.Mode
	if mode == UpstreamTLSRequire && t.CAFile != "" {
		mode = UpstreamTLSVerifyCA // like libpq
	}

	c := &tls.Config{MinVersion: tls.VersionTLS12, NextProtos: []string{pgwire.ALPN}}
	switch mode {
	case "", UpstreamTLSDisable:
		return nil, nil
	case UpstreamTLSPrefer, UpstreamTLSRequire:
		c.InsecureSkipVerify = true // these modes do not verify the certificate
	case UpstreamTLSVerifyCA:
		if t.CAFile == "" {
			return nil, errors.New("verify-ca needs a file with CA certificates")
		}
		c.InsecureSkipVerify = true // VerifyConnection checks the chain, but not the host name
		c.VerifyConnection = func(s tls.ConnectionState) error {
			return certs.VerifyChain(s.PeerCertificates, c.RootCAs, x509.ExtKeyUsageServerAuth)
		}
	case UpstreamTLSVerifyFull:
	default:
		return nil, fmt.Errorf("unknown mode %q", t.Mode)
	}

	var err error
	if t.CAFile != "" {
		c.RootCAs, err = certs.LoadCAs(t.CAFile)
		if err != nil {
			return nil, err
		}
	}

	if t.CertFile != "" || t.KeyFile != "" {
		cert, err := certs.Pair(t.CertFile, t.KeyFile)
		if err != nil {
			return nil, err
		}
		c.Certificates = []tls.Certificate{cert}
	}

	if host, _, err := net.SplitHostPort(upstream); err == nil {
		c.ServerName = host
	}
	return c, nil
}

// acceptTLS performs the TLS handshake with a client. It reads the handshake directly from the socket. If a client or a
// man in the middle has sent data before the proxy answered the TLS request, discardEarlyData may have left some of
// that data in the socket. The handshake then consumes the data, so it is never mistaken for a startup packet.
//
// If the client has started the handshake without sending an SSLRequest first (direct TLS), begun contains the bytes of
// the handshake that were already read. Otherwise begun is empty. A client that uses direct TLS must name the
// PostgreSQL protocol with ALPN, so that a TLS client of another protocol is not accepted by mistake.
func acceptTLS(c net.Conn, begun []byte, config *tls.Config) (net.Conn, error) {
	secure := netloop.ServerTLS(c, begun, config)
	if err := secure.Handshake(); err != nil {
		return nil, fmt.Errorf("TLS handshake: %w", err)
	}
	if len(begun) > 0 && secure.ConnectionState().NegotiatedProtocol != pgwire.ALPN {
		_ = secure.Close()
		return nil, errors.New("TLS handshake: a client that uses sslnegotiation=direct must request the protocol " +
			pgwire.ALPN + " (ALPN)")
	}
	return secure, nil
}

// TLSError is returned if PostgreSQL is running but a TLS connection to it fails.
type TLSError struct{ err error }

func (e *TLSError) Error() string { return e.err.Error() }
func (e *TLSError) Unwrap() error { return e.err }

var errNoTLS = errors.New("PostgreSQL does not support TLS, which upstream-tls requires")

// Upstream connects to the PostgreSQL server.
type Upstream struct {
	Network, Address string          // as in net.Dial
	At               string          // IP address and port to dial instead of Address, if set; TLS verifies Address
	Started          int64           // when the server was started, in any unit; 0 if that is unknown
	Context          context.Context // cancels connection attempts
	KeepAlive        net.KeepAliveConfig
	UserTimeout      time.Duration // TCP_USER_TIMEOUT for new connections, see netloop.Loop.CloseSilent
}

// Dial connects to PostgreSQL, for a session or for a cancel request. The deadline applies to the whole
// attempt, including the TLS handshake and a second attempt without TLS.
func (u *Upstream) Dial(a *Rules, deadline time.Time) (net.Conn, error) {
	c, err := u.dialPlain(deadline)
	if err != nil || a.upstream == nil || u.Network == "unix" {
		return c, err
	}

	prefer := a.UpstreamTLS.Mode == UpstreamTLSPrefer
	secure, err := u.requestTLS(c, u.named(a.upstream), deadline)
	switch {
	case err == nil:
		return secure, nil
	case prefer && errors.Is(err, errNoTLS):
		return c, nil
	}

	// As in libpq, the mode "prefer" tries again without TLS if the handshake has failed.
	_ = c.Close()
	var failed *TLSError
	if prefer && errors.As(err, &failed) {
		return u.dialPlain(deadline)
	}
	return nil, err
}

// named returns config with ServerName set to this server's host name. If there are several servers, that name may
// differ from the ServerName that config already has.
func (u *Upstream) named(config *tls.Config) *tls.Config {
	host, _, err := net.SplitHostPort(u.Address)
	if err != nil || host == config.ServerName {
		return config
	}
	config = config.Clone()
	config.ServerName = host
	return config
}

func (u *Upstream) dialPlain(deadline time.Time) (net.Conn, error) {
	d := net.Dialer{Deadline: deadline, KeepAliveConfig: u.KeepAlive, Control: u.setUserTimeout}
	return d.DialContext(u.Context, u.Network, cmp.Or(u.At, u.Address))
}

// setUserTimeout sets UserTimeout on a new socket. Unix sockets neither have nor need this option.
func (u *Upstream) setUserTimeout(_, _ string, c syscall.RawConn) error {
	return c.Control(func(fd uintptr) { _ = netloop.SetUserTimeout(int(fd), u.UserTimeout) })
}

// requestTLS requests TLS on a new connection, and performs the handshake. If it returns errNoTLS, the connection can
// still be used without TLS.
func (u *Upstream) requestTLS(c net.Conn, config *tls.Config, deadline time.Time) (*tls.Conn, error) {
	defer context.AfterFunc(u.Context, func() { _ = c.Close() })()
	if err := c.SetDeadline(deadline); err != nil {
		return nil, err
	}
	if _, err := c.Write(sslRequest); err != nil {
		return nil, err
	}

	// Read exactly one byte: the bytes after it belong to the handshake.
	var answer [1]byte
	if _, err := io.ReadFull(c, answer[:]); err != nil {
		return nil, err
	}

	switch answer[0] {
	case 'S':
		secure := netloop.ClientTLS(c, config)
		if err := secure.Handshake(); err != nil {
			return nil, &TLSError{fmt.Errorf("TLS handshake with PostgreSQL: %w", err)}
		}
		return secure, c.SetDeadline(time.Time{})
	case 'N':
		return nil, errors.Join(&TLSError{errNoTLS}, c.SetDeadline(time.Time{}))
	}
	return nil, errors.New("PostgreSQL sent an error response to the TLS request")
}

var sslRequest = []byte{
	0, 0, 0, 8, pgwire.CodeSSLRequest >> 24, pgwire.CodeSSLRequest >> 16 & 0xff, pgwire.CodeSSLRequest >> 8 & 0xff,
	pgwire.CodeSSLRequest & 0xff,
}

// sameCertificate reports whether the certificate that raftproxy presents to clients is the same as the certificate
// that PostgreSQL has presented to raftproxy.
func sameCertificate(shown *tls.Config, postgres *tls.Conn) bool {
	return bytes.Equal(shown.Certificates[0].Certificate[0], postgres.ConnectionState().PeerCertificates[0].Raw)
}
