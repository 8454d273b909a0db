package node

import (
	"net"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/raftproxy/raftproxy/internal/config"
)

// TestLocalUsers checks that local-users adds to root and the node's user, instead of replacing them.
func TestLocalUsers(t *testing.T) {
	got, err := localUsers(&config.Settings{LocalUsers: []string{"4002"}})
	if want := []uint32{0, uint32(os.Geteuid()), 4002}; err != nil || !slices.Equal(got, want) {
		t.Errorf("got %v, %v; want %v", got, err, want)
	}
}

// TestUnknownUser checks that a connection without a known owner is refused, but only at a loopback address.
func TestUnknownUser(t *testing.T) {
	c, other := net.Pipe()
	defer c.Close()
	defer other.Close()
	admit := admitToAdmin(new(config.Settings))

	if f := admit(&net.TCPAddr{IP: net.IPv6loopback}, c); f == nil || !strings.Contains(f.Hint, config.AdminSocket) {
		t.Errorf("got %+v, want a refusal that names the socket", f)
	}
	for _, bound := range []net.Addr{&net.TCPAddr{IP: net.IPv6unspecified}, &net.UnixAddr{Name: config.AdminSocket}} {
		if f := admit(bound, c); f != nil {
			t.Errorf("at %v: got %+v, want no refusal", bound, f)
		}
	}
}
