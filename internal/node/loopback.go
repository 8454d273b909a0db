package node

import (
	"errors"
	"fmt"
	"net"
	"os"
	"slices"

	"github.com/raftproxy/raftproxy/internal/api/admin"
	"github.com/raftproxy/raftproxy/internal/api/local"
	"github.com/raftproxy/raftproxy/internal/config"
	"github.com/raftproxy/raftproxy/internal/sqlstate"
	"github.com/raftproxy/raftproxy/internal/sys/peer"
)

var errUnknownUser = errors.New("cannot identify the connection's Unix user")

// admitLocalUsers returns a check for the connections of a listener. If the listener has bound a loopback address, the
// check refuses everybody except root, the node's user and local-users.
func admitLocalUsers(s *config.Settings) func(bound net.Addr, c net.Conn) error {
	users, _ := localUsers(s) // a node does not start with an unknown user

	return func(bound net.Addr, c net.Conn) error {
		if tcp, ok := bound.(*net.TCPAddr); !ok || !tcp.IP.IsLoopback() {
			return nil
		}
		return requireUser(c, users)
	}
}

// requireOwnUser implements proxy.Access.RequireOwnUser.
func requireOwnUser(c net.Conn) error { return requireUser(c, []uint32{0, uint32(os.Geteuid())}) }

// requireUser returns an error unless one of the users has opened c, which comes from this machine.
func requireUser(c net.Conn, users []uint32) error {
	var uid uint32
	var err error
	if socket, ok := c.(*net.UnixConn); ok {
		_, uid, err = local.Credentials(socket)
	} else {
		uid, err = peer.User(c)
	}

	if err != nil {
		return fmt.Errorf("%w: %w", errUnknownUser, err)
	}
	if !slices.Contains(users, uid) {
		return fmt.Errorf("permission denied for Unix user %d", uid)
	}
	return nil
}

// admitMembers returns the check for connections from members, or nil if certificates or raft-insecure replace it.
func admitMembers(s *config.Settings) func(net.Addr, net.Conn) error {
	if s.RaftTLSCert != "" || s.RaftInsecure {
		return nil
	}
	return admitLocalUsers(s)
}

// admitToAdmin returns the check for connections to the admin endpoint.
func admitToAdmin(s *config.Settings) func(net.Addr, net.Conn) *admin.Failure {
	admit := admitLocalUsers(s)

	return func(bound net.Addr, c net.Conn) *admin.Failure {
		err := admit(bound, c)
		if err == nil {
			return nil
		}

		hint := "Connect as root or the node's user, or add your user to local-users and restart the node."
		if errors.Is(err, errUnknownUser) {
			hint = "Set admin to a unix socket, such as " + config.AdminSocket + ", and restart the node."
		}
		return &admin.Failure{
			State:   sqlstate.InsufficientPrivilege,
			Message: err.Error(),
			Detail:  "Nothing was changed.",
			Hint:    hint,
		}
	}
}
