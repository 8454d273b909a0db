package transport

import (
	"net"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/raftproxy/raftproxy/internal/testing/simnet"
)

// silentHost sends empty status messages, and never gets an answer.
type silentHost struct{ Host }

func (silentHost) StatusText() []byte { return nil }

// TestHandshakeTimeout connects to a port that accepts connections, but never answers. The error must mention a wrong
// MTU as a possible cause. Its text must also be the same each time, because a node logs a connection error again
// whenever the text changes.
func TestHandshakeTimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		defer time.Sleep(time.Minute) // let the connections' goroutines end
		network := simnet.New()
		address := network.NewAddress()
		l, err := network.Host("silent").Listen(address)
		if err != nil {
			t.Fatal(err)
		}
		defer func() { _ = l.Close() }()
		transport := New(Config{Network: network.Host("member"), Host: silentHost{}})

		_, first := transport.dial(t.Context(), 2, 0, address, time.Second)
		_, second := transport.dial(t.Context(), 2, 0, address, time.Second)
		if first == nil || second == nil || !strings.Contains(first.Error(), "MTU") || first.Error() != second.Error() {
			t.Errorf("the errors are %q and %q, want equal errors that name the MTU", first, second)
		}
	})
}

// TestWrongPort proves that the error suggests a wrong port if the address belongs to an HTTP server, such as a
// member's admin endpoint. That server waits for the rest of a request, so the handshake times out.
func TestWrongPort(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		defer time.Sleep(time.Minute) // let the connections' goroutines end
		network := simnet.New()
		address := network.NewAddress()
		l, err := network.Host("admin").Listen(address)
		if err != nil {
			t.Fatal(err)
		}
		server := &http.Server{ReadHeaderTimeout: time.Minute}
		go func() { _ = server.Serve(l) }()
		defer func() { _ = server.Close() }()
		transport := New(Config{Network: network.Host("member"), Host: silentHost{}})

		_, err = transport.dial(t.Context(), 0, 0, address, time.Second)
		if err == nil || !strings.Contains(err.Error(), "the port may not be a Raft port (raft-address)") {
			t.Errorf("the error is %q, want one that suggests a wrong port", err)
		}
	})
}

// TestCloseWhileForking checks that a closed port can be reused at once, even if its socket has a second descriptor, as
// in a child process between fork and exec.
func TestCloseWhileForking(t *testing.T) {
	first, err := Listen(Config{Listen: "127.0.63.1:0"}) // no other test uses ports on this address
	if err != nil {
		t.Fatal(err)
	}
	inherited, err := first.listener.(*net.TCPListener).File()
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = inherited.Close() }()

	if err := first.Close(); err != nil {
		t.Fatal(err)
	}

	second, err := Listen(Config{Listen: first.listener.Addr().String()})
	if err != nil {
		t.Fatal(err)
	}
	if err := second.Close(); err != nil {
		t.Error(err)
	}
}
