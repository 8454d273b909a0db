package local

import (
	"net"

	"golang.org/x/sys/unix"
)

// Credentials asks the kernel for the process ID and the user ID of the client at the other end of c.
func Credentials(c *net.UnixConn) (pid int32, uid uint32, err error) {
	raw, err := c.SyscallConn()
	if err != nil {
		return 0, 0, err
	}

	var peer *unix.Ucred
	var failed error
	if err := raw.Control(func(fd uintptr) {
		peer, failed = unix.GetsockoptUcred(int(fd), unix.SOL_SOCKET, unix.SO_PEERCRED)
	}); err != nil {
		return 0, 0, err
	}
	if failed != nil {
		return 0, 0, failed
	}
	return peer.Pid, peer.Uid, nil
}
