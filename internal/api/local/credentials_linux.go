package local

import (
	"net"
	"slices"

	"golang.org/x/sys/unix"
)

// credentials returns the process ID of a client, and whether its user may set keys. Both come from the kernel.
func (s *Server) credentials(c net.Conn) (pid int32, may bool, err error) {
	raw, err := c.(*net.UnixConn).SyscallConn()
	if err != nil {
		return 0, false, err
	}

	var peer *unix.Ucred
	var failed error
	if err := raw.Control(func(fd uintptr) {
		peer, failed = unix.GetsockoptUcred(int(fd), unix.SOL_SOCKET, unix.SO_PEERCRED)
	}); err != nil {
		return 0, false, err
	}
	if failed != nil {
		return 0, false, failed
	}
	return peer.Pid, slices.Contains(s.o.Users, peer.Uid), nil
}
