//go:build !linux

package local

import (
	"errors"
	"net"
)

// credentials lets the Go client, which shares this package's protocol, compile on macOS.
func (*Server) credentials(net.Conn) (pid int32, may bool, err error) {
	return 0, false, errors.ErrUnsupported
}
