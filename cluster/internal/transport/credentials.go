package transport

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"sync"
	"time"

	"github.com/raftproxy/raftproxy/internal/certs"
)

// Credentials holds this member's certificate and the CA certificates that verify other members. Changed
// files are reloaded. If they are invalid, the old certificate stays in use.
type Credentials struct {
	number uint64
	failed func(error) // called if changed files are invalid

	mu    sync.Mutex
	files certs.Files
	stamp string // certs.Stamp of the files when they were last read
	cert  tls.Certificate
	ca    *x509.CertPool
}

// LoadCredentials reads the files of the member with the given number. failed is called if changed files
// are invalid.
func LoadCredentials(files certs.Files, number uint64, failed func(error)) (*Credentials, error) {
	c := &Credentials{number: number, failed: failed}
	return c, c.Use(files)
}

// Use switches to other files. If they are invalid, it returns an error and keeps the current ones.
func (c *Credentials) Use(files certs.Files) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.load(files)
}

// load implements Use. The caller must hold mu.
func (c *Credentials) load(files certs.Files) error {
	stamp, _ := certs.Stamp(files.Cert, files.Key, files.CA)
	cert, ca, err := files.Load(c.number)
	if err == nil {
		c.files = files
		c.stamp = stamp
		c.cert = cert
		c.ca = ca
	}
	return err
}

// current returns this member's certificate and the CA certificates. If the files have changed, it reloads them first.
// If the changed files are invalid, it returns the previous certificates.
func (c *Credentials) current() (tls.Certificate, *x509.CertPool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if stamp, changed := certs.Stamp(c.files.Cert, c.files.Key, c.files.CA); stamp != c.stamp {
		if err := c.load(c.files); err != nil && time.Since(changed) > certs.Renewal {
			c.stamp = stamp
			c.failed(err)
		}
	}
	return c.cert, c.ca
}

// Certificate returns the file of the certificate and the time when it expires.
func (c *Credentials) Certificate() (file string, end time.Time) {
	c.current()
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.files.Cert, c.cert.Leaf.NotAfter
}

// config returns the TLS configuration for one connection.
func (c *Credentials) config() *tls.Config {
	cert, ca := c.current()
	return &tls.Config{
		MinVersion:             tls.VersionTLS13,
		Certificates:           []tls.Certificate{cert},
		RootCAs:                ca,
		ClientCAs:              ca,
		ClientAuth:             tls.RequireAndVerifyClientCert,
		NextProtos:             []string{"raftproxy-member"},
		SessionTicketsDisabled: true, // every connection must verify the certificates
	}
}

// clientConfig returns the TLS configuration for a connection to the member with the given number. If number is 0, the
// configuration accepts the certificate of any member.
func (c *Credentials) clientConfig(number uint64) *tls.Config {
	config := c.config()
	if number == 0 { // the number is known only after the handshake
		config.InsecureSkipVerify = true // skips only the name; VerifyConnection checks the chain
		config.VerifyConnection = func(s tls.ConnectionState) error {
			return certs.VerifyChain(s.PeerCertificates, config.RootCAs, x509.ExtKeyUsageServerAuth)
		}
		return config
	}
	config.ServerName = certs.Name(number)
	return config
}

// checkNumber returns an error unless the certificate of the other side was issued for the given member.
func checkNumber(conn *tls.Conn, number uint64) error {
	shown := conn.ConnectionState().PeerCertificates
	if len(shown) == 0 {
		return errors.New("it sent no certificate")
	}
	return certs.IsFor(shown[0], number)
}
