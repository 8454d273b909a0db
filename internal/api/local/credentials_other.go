//go:build !linux

package local

import (
	"errors"
	"net"
)

// Credentials is a stub that lets this package compile on macOS. The Go client needs that, because it shares this
// package's protocol code.
func Credentials(*net.UnixConn) (pid int32, uid uint32, err error) {
	return 0, 0, errors.ErrUnsupported
}
