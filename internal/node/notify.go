package node

import (
	"net"
	"os"
)

// notify reports the state of the node to the service manager, if it has set NOTIFY_SOCKET, as systemd does for
// Type=notify. Errors are ignored.
func notify(state string) {
	socket := os.Getenv("NOTIFY_SOCKET")
	if socket == "" {
		return
	}
	if conn, err := net.Dial("unixgram", socket); err == nil {
		_, _ = conn.Write([]byte(state))
		_ = conn.Close()
	}
}
