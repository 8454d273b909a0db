package node

import (
	"net"
	"os"
	"path/filepath"
	"testing"
)

// TestNotify acts as the service manager.
func TestNotify(t *testing.T) {
	notify("READY=1") // NOTIFY_SOCKET is not set
	t.Setenv("NOTIFY_SOCKET", filepath.Join(t.TempDir(), "notify"))
	notify("READY=1") // nothing listens on the socket

	manager, err := net.ListenPacket("unixgram", os.Getenv("NOTIFY_SOCKET"))
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = manager.Close() }()
	notify("READY=1")
	b := make([]byte, 100)
	if n, _, err := manager.ReadFrom(b); err != nil || string(b[:n]) != "READY=1" {
		t.Errorf("the manager receives %q, %v; want READY=1", b[:n], err)
	}
}
