package cluster

import (
	"errors"
	"time"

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
