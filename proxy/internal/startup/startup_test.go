package startup

import (
	"bytes"
	"encoding/binary"
	"net"
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/raftproxy/raftproxy/internal/postgres/pgwire"
)

func networks(t testing.TB, texts ...string) (all []netip.Prefix) {
	t.Helper()
	for _, text := range texts {
		all = append(all, netip.MustParsePrefix(text))
	}
	return all
}

func TestPermits(t *testing.T) {
	tcp := func(ip string) net.Addr { return &net.TCPAddr{IP: net.ParseIP(ip), Port: 1} }
	for _, c := range []struct {
		networks string
		from     net.Addr
		want     bool
	}{
		{"", tcp("203.0.113.1"), true},
		{"10.0.0.0/8", tcp("10.255.0.1"), true},
		{"10.0.0.0/8", tcp("::ffff:10.1.2.3"), true}, // a dual-stack listener reports IPv4 clients like this
		{"::ffff:10.0.0.0/104", tcp("10.1.2.3"), true},
		{"10.0.0.0/8", tcp("11.0.0.1"), false},
		{"10.1.2.3/8", tcp("10.9.9.9"), true},
		{"10.0.0.0/8 192.0.2.7/32", tcp("192.0.2.7"), true},
		{"10.0.0.0/8 192.0.2.7/32", tcp("192.0.2.8"), false},
		{"2001:db8::/32", tcp("2001:db8::1"), true},
		{"2001:db8::/32", tcp("10.0.0.1"), false},
		{"0.0.0.0/0", tcp("2001:db8::1"), false},
		{"fe80::/10", &net.TCPAddr{IP: net.ParseIP("fe80::1"), Zone: "eth0"}, true},
		{"10.0.0.0/8", tcp("127.0.0.1"), false}, // even a loopback address must be in an allowed network
		{"10.0.0.0/8", &net.UnixAddr{Name: "@"}, true},
		{"0.0.0.0/0 ::/0", &net.IPAddr{}, false}, // not an address that a client can have
	} {
		a, err := Access{ClientNetworks: networks(t, strings.Fields(c.networks)...)}.Rules("localhost:1")
		if err != nil {
			t.Fatal(err)
		}
		if got := a.Permits(c.from); got != c.want {
			t.Errorf("%v in %q: Permits returns %v, want %v", c.from, c.networks, got, c.want)
		}
	}
}

func TestIsLocal(t *testing.T) {
	for ip, want := range map[string]bool{
		"127.0.0.1": true, "127.255.0.9": true, "::1": true, "::ffff:127.0.0.1": true,
		"128.0.0.1": false, "10.0.0.1": false, "::2": false, "0.0.0.0": false, "::ffff:10.0.0.1": false,
	} {
		if got := isLocal(&net.TCPAddr{IP: net.ParseIP(ip)}); got != want {
			t.Errorf("isLocal(%s) = %v, want %v", ip, got, want)
		}
	}
	if !isLocal(&net.UnixAddr{}) || isLocal(&net.IPAddr{}) {
		t.Error("wrong result for a unix socket or an address that no client can have")
	}
}

// TestUser checks that Packet.User returns the user name of a startup packet, and "" if the name is missing or the
// packet is malformed.
func TestUser(t *testing.T) {
	for body, want := range map[string]string{
		"user\x00a\x00\x00": "a", "database\x00user\x00user\x00b\x00\x00": "b", "user\x00\x00\x00": "",
		"": "", "user": "", "user\x00a": "", "\x00user\x00a\x00": "", "x\x00y\x00\x00": "",
	} {
		st := Packet{Raw: append(make([]byte, 8), body...)}
		if got := st.User(); got != want {
			t.Errorf("%q: got the user %q, want %q", body, got, want)
		}
	}
}

// FuzzStartup checks that Read never consumes more than the startup packet, whatever bytes a connection begins with.
func FuzzStartup(f *testing.F) {
	f.Add(packet)
	f.Add(append(bytes.Clone(sslRequest), packet...))
	f.Add(append(bytes.Clone(gssRequest), "\x00\x00\x00\x10\x04\xd2\x16\x2e12345678"...))
	f.Add([]byte{recordHandshake, 3, 1, 0, 0})
	f.Add([]byte{0, 0, 0, 7})

	a, err := Access{}.Rules("localhost:1")
	if err != nil {
		f.Fatal(err)
	}

	f.Fuzz(func(t *testing.T, b []byte) {
		c := &byteConn{in: bytes.NewReader(b)}
		st, err := Read(c, a)
		if err != nil {
			return
		}

		if n := binary.BigEndian.Uint32(st.Raw); int(n) != len(st.Raw) || n > maxStartupPacket {
			t.Fatalf("a packet of %d bytes has the length %d", len(st.Raw), n)
		}
		if read := len(b) - c.in.Len(); !bytes.HasSuffix(b[:read], st.Raw) {
			t.Fatalf("%d bytes were read, but they do not end with the packet", read)
		}
		if requests := (len(b) - c.in.Len() - len(st.Raw)) / 8; c.out.String() != strings.Repeat("N", requests) {
			t.Fatalf("%d requests for encryption were answered with %q", requests, c.out.String())
		}
		_ = st.User()
	})
}

func TestWithoutMechanism(t *testing.T) {
	for _, c := range []struct{ list, want string }{
		{"SCRAM-SHA-256-PLUS\x00SCRAM-SHA-256\x00\x00", "SCRAM-SHA-256\x00\x00"},
		{"SCRAM-SHA-256\x00\x00", "SCRAM-SHA-256\x00\x00"},
		{"OTHER\x00SCRAM-SHA-256-PLUS\x00\x00", "OTHER\x00\x00"},
		{"no end", "no end"},
		{"", ""},
	} {
		got := withoutMechanism(authentication(authSASL, c.list), scramPlus)
		if want := authentication(authSASL, c.want); !bytes.Equal(got, want) {
			t.Errorf("%q: got the message %q, want %q", c.list, got, want)
		}
	}
}

func FuzzWithoutMechanism(f *testing.F) {
	f.Add("SCRAM-SHA-256-PLUS\x00SCRAM-SHA-256\x00\x00")
	f.Add("no end")
	f.Fuzz(func(t *testing.T, list string) {
		msg := authentication(authSASL, list)
		got := withoutMechanism(bytes.Clone(msg), scramPlus)
		if typ, size := pgwire.Header(got); typ != 'R' || size != len(got) || len(got) > len(msg) {
			t.Fatalf("%q became %q, want a valid message that is not longer", msg, got)
		}
	})
}

// byteConn is a connection that reads from and writes to memory.
type byteConn struct {
	net.Conn
	in  *bytes.Reader
	out bytes.Buffer
}

func (c *byteConn) Read(p []byte) (int, error)  { return c.in.Read(p) }
func (c *byteConn) Write(p []byte) (int, error) { return c.out.Write(p) }
func (c *byteConn) SetDeadline(time.Time) error { return nil }
func (c *byteConn) RemoteAddr() net.Addr        { return &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)} }

var (
	packet     = append([]byte{0, 0, 0, 23, 0, 3, 0, 0}, "user\x00postgres\x00\x00"...)
	gssRequest = binary.BigEndian.AppendUint32([]byte{0, 0, 0, 8}, pgwire.CodeGSSENCRequest)
)

func authentication(kind uint32, more string) []byte {
	return pgwire.New(pgwire.Authentication, append(binary.BigEndian.AppendUint32(nil, kind), more...))
}
