package proxy

import (
	"bytes"
	"context"
	"encoding/binary"
	"encoding/json"
	"io"
	"net"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/rs/zerolog"

	"github.com/raftproxy/raftproxy/internal/testing/wiretest"
	"github.com/raftproxy/raftproxy/proxy/internal/startup"
)

// packetWith returns a startup packet with the given names and values.
func packetWith(parameters ...string) []byte {
	body := strings.Join(parameters, "\x00") + "\x00\x00"
	return append(binary.BigEndian.AppendUint32(binary.BigEndian.AppendUint32(nil, uint32(8+len(body))), 3<<16), body...)
}

// logLines is a writer that passes each line of a log to a channel.
type logLines chan []byte

func (l logLines) Write(line []byte) (int, error) {
	l <- bytes.Clone(line)
	return len(line), nil
}

// TestClients checks what the log and the list of sessions report about clients. The test acts as the PostgreSQL
// server.
func TestClients(t *testing.T) {
	t.Parallel()
	upstream, l := listenLoopback(t), listenLoopback(t)
	lines := make(logLines, 100)
	defer upstream.Close()
	srv, err := New(Config{
		Upstream:               upstream.Addr().String(),
		Table:                  wiretest.NewTable(),
		ApplicationNameAddHost: true,
		Logger:                 zerolog.New(lines).Level(zerolog.InfoLevel),
	})
	if err != nil {
		t.Fatal(err)
	}
	go func() { _ = srv.Serve(l) }()
	defer func() { _ = srv.Shutdown(context.Background()) }()

	const user, logged = "a\x1b[2J\u202e\xff", `a\x1b[2J\u202e\xff`
	connect := func() (client, server net.Conn) {
		client = dialRaw(t, l.Addr().String())
		if _, err := client.Write(packetWith("user", user, "application_name", "psql")); err != nil {
			t.Fatal(err)
		}
		server, err := upstream.Accept()
		if err != nil {
			t.Fatal(err)
		}
		want := packetWith("user", user, "application_name", "psql", "application_name",
			"psql - "+client.LocalAddr().String())
		converse(t, server, nil, string(want))
		return client, server
	}

	// refuse makes a login fail, and returns the address of the client.
	refuse := func(before []byte, state string) string {
		client, server := connect()
		defer client.Close()
		answer := slices.Concat(before, frame('E', "SFATAL\x00C"+state+"\x00Mnot "+user+"\x00\x00"))
		if _, err := server.Write(answer); err != nil {
			t.Fatal(err)
		}
		server.Close()
		if got, err := io.ReadAll(client); err != nil || !bytes.Equal(got, answer) {
			t.Errorf("the client gets %q, %v, want %q", got, err, answer)
		}
		client.Close()
		eventually(t, "the session ends", func() bool { return srv.Sessions() == 0 })
		return client.LocalAddr().String()
	}

	for state, before := range map[string][]byte{"28P01": nil, "3D000": authentication(0, "")} {
		address := refuse(before, state)
		if len(lines) != 1 {
			t.Fatalf("%s: the log has %d lines, want 1", state, len(lines))
		}
		var got map[string]string
		if err := json.Unmarshal(<-lines, &got); err != nil {
			t.Fatal(err)
		}

		want := map[string]string{
			"level":    "warn",
			"message":  "login failed",
			"client":   address,
			"user":     logged,
			"database": logged,
			"upstream": upstream.Addr().String(),
			"sqlstate": state,
			"error":    "not " + logged,
		}
		if diff := cmp.Diff(want, got); diff != "" {
			t.Errorf("the line (+) differs:\n%s", diff)
		}
	}

	client, server := connect()
	defer client.Close()
	defer server.Close()
	want := SessionStatus{
		Client: client.LocalAddr().String(), User: user, Database: user, Server: upstream.Addr().String(), BackendPID: 258,
		Unencrypted: true,
	}
	for _, step := range []struct {
		application string
		send        []byte
	}{
		{"first", slices.Concat(authentication(0, ""), frame('S', "application_name\x00first\x00"),
			frame('K', "\x00\x00\x01\x02key!"), frame('Z', "I"))},
		{"second", frame('S', "application_name\x00second\x00")},
	} {
		if _, err := server.Write(step.send); err != nil {
			t.Fatal(err)
		}
		converse(t, client, nil, string(step.send))

		got := srv.ListSessions()
		if len(got) != 1 {
			t.Fatalf("the sessions are %+v, want one", got)
		}
		want.Application = step.application
		want.AgeSeconds = got[0].AgeSeconds
		if got[0] != want {
			t.Errorf("the session is listed as %+v, want %+v", got[0], want)
		}
	}
}

// TestLocalClient checks that the name of a client's unix socket, which the client chooses, is not shown as an address.
func TestLocalClient(t *testing.T) {
	t.Parallel()
	upstream, dir := listenLoopback(t), t.TempDir()
	defer upstream.Close()
	address := &net.UnixAddr{Net: "unix", Name: filepath.Join(dir, "s")}
	l, err := net.ListenUnix("unix", address)
	if err != nil {
		t.Fatal(err)
	}

	srv, err := New(Config{Upstream: upstream.Addr().String(), Table: wiretest.NewTable(), MaxClients: 1})
	if err != nil {
		t.Fatal(err)
	}
	go func() { _ = srv.Serve(l) }()
	defer func() { _ = srv.Shutdown(context.Background()) }()

	client, err := net.DialUnix("unix", &net.UnixAddr{Net: "unix", Name: filepath.Join(dir, "10.0.0.7:51234")}, address)
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()
	if _, err := client.Write(packetWith("user", "a")); err != nil {
		t.Fatal(err)
	}
	server, err := upstream.Accept()
	if err != nil {
		t.Fatal(err)
	}
	defer server.Close()

	eventually(t, "the session begins", func() bool { return srv.Sessions() == 1 })
	if got := srv.ListSessions()[0].Client; got != "[local]" {
		t.Errorf("the client is %q, want [local]", got)
	}
	if limit, full := srv.Full(); limit != 1 || !full {
		t.Errorf("Full returns %d, %v; want 1, true", limit, full)
	}
}

func TestDeniedChangeIsLoggedAsText(t *testing.T) {
	lines := make(logLines, 1)
	srv, err := New(Config{
		Upstream: "127.0.0.1:1",
		Table:    wiretest.NewTable(),
		Logger:   zerolog.New(lines).Level(zerolog.WarnLevel),
	})
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = srv.Shutdown(context.Background()) }()

	srv.ReportDenied("[local]", "a\u202e", "key", "b\u009b", "admins")
	if line := string(<-lines); !strings.Contains(line, `"user":"a\\u202e","key":"b\\u009b"`) {
		t.Errorf("the line is %q, want an escaped user and key", line)
	}
}

func TestAddHost(t *testing.T) {
	const address = "10.0.0.7:51234"
	tcp := &net.TCPAddr{IP: net.IPv4(10, 0, 0, 7), Port: 51234}
	for _, c := range []struct {
		name   string
		packet []byte
		from   net.Addr
		want   string // "" if the packet must not change
	}{
		{"no name", packetWith("user", "a"), tcp, address},
		{"in options", packetWith("options", "-c application_name=job"), tcp, "job - " + address},
		{"long", packetWith("application_name", strings.Repeat("x", 99)), tcp, strings.Repeat("x", 46) + " - " + address},
		{"not ASCII", packetWith("application_name", strings.Repeat("é", 9)), tcp, "ééééé - " + address},
		{"a standby", packetWith("replication", "true", "application_name", "node2"), tcp, ""},
		{"a subscriber", packetWith("replication", "database", "application_name", "sub"), tcp, ""},
		{"unix socket", packetWith("user", "a"), &net.UnixAddr{Net: "unix"}, ""},
		{"malformed", packetWith("user"), tcp, ""},
		{"full", longStartupPacket(10_000), tcp, ""},
	} {
		st := &startup.Packet{Raw: bytes.Clone(c.packet)}
		addHost(st, c.from)
		got := st.Setting("application_name")
		if bytes.Equal(st.Raw, c.packet) {
			got = ""
		}
		if got != c.want || int(binary.BigEndian.Uint32(st.Raw)) != len(st.Raw) {
			t.Errorf("%s: the name is %q, want %q", c.name, got, c.want)
		}
	}
}

func TestListBusySession(t *testing.T) {
	t.Parallel()
	srv, addr := startProxy(t, Config{Upstream: sharedPostgres(t).Addr(), Table: wiretest.NewTable()})
	dialWire(t, addr).expect("SELECT 1", "Z I")
	srv.allSessions()[0].Do(func() {
		if got := srv.ListSessions(); len(got) != 1 || got[0].User != "postgres" {
			t.Errorf("got %+v, want the busy session", got)
		}
	})
}
