package cluster

import (
	"errors"
	"fmt"
	"time"

	"github.com/rs/zerolog"

	"github.com/raftproxy/raftproxy/cluster/transport"
	"github.com/raftproxy/raftproxy/internal/certs"
)

// SetTLS makes the member use other certificate files from now on. Turning TLS itself on or off requires a
// restart.
func (n *Node) SetTLS(files certs.Files) error {
	if (n.credentials == nil) != (files == certs.Files{}) {
		return errors.New("turning TLS on or off requires a restart")
	}
	if n.credentials == nil {
		return nil
	}
	return n.credentials.Use(files)
}

// Certificate returns the file of the certificate for other members, and the time when it expires. Without TLS,
// file is "".
func (n *Node) Certificate() (file string, end time.Time) {
	if n.credentials == nil {
		return "", end
	}
	return n.credentials.Certificate()
}

// loadCredentials reads the certificate files. It returns nil if the members do not use TLS.
func (c *Config) loadCredentials(log zerolog.Logger) (*transport.Credentials, error) {
	if (c.TLS == certs.Files{}) {
		return nil, nil
	}
	credentials, err := transport.LoadCredentials(c.TLS, c.Number, func(err error) {
		log.Error().Err(err).Msg("the new member certificate is invalid: keeping the old certificate")
	})
	if err != nil {
		return nil, fmt.Errorf("member certificate: %w", err)
	}
	return credentials, nil
}
