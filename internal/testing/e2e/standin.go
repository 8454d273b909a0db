package e2e

import (
	"io"
	"net"
	"testing"
)

// StandIn returns the address of a server that only declines TLS, as PostgreSQL does with ssl = off. That is enough for
// check-config to find the server in upstream.
func StandIn(t *testing.T) string {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = l.Close() })

	go func() {
		for {
			c, err := l.Accept()
			if err != nil {
				return
			}
			var sslRequest [8]byte
			if _, err := io.ReadFull(c, sslRequest[:]); err == nil {
				_, _ = io.WriteString(c, "N")
			}
			_ = c.Close()
		}
	}()
	return l.Addr().String()
}
