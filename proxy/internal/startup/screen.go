package startup

import (
	"context"
	"encoding/binary"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/raftproxy/raftproxy/internal/postgres/pgwire"
	"github.com/raftproxy/raftproxy/internal/sqlstate"
)

// PostgreSQL applies the settings in a startup packet before login.admit can refuse the client. With
// session_preload_libraries, a refused client could so run its own code as the superuser that a peer rule has admitted.

// harmlessParameters are the parameters that drivers send by default, in lower case.
var harmlessParameters = []string{
	"user", "database", "replication", "application_name", "client_encoding", "datestyle", "timezone",
	"extra_float_digits",
}

// errScreened is for a login that could succeed although Screen has found that it would be refused.
var errScreened = &sqlstate.Error{
	State:   sqlstate.CannotConnectNow,
	Message: "the session cannot begin because a trial login has had another outcome",
	Hint:    "Connect again.",
}

// identifiesProxy reports whether PostgreSQL may admit a connection because of raftproxy's Unix user or certificate.
// Other local users share raftproxy's address, but neither of these.
func (a *Rules) identifiesProxy(network string) bool {
	return network == "unix" || (a.upstream != nil && len(a.upstream.Certificates) > 0)
}

// Screen must be called before Send. If the client has further settings, and might be refused after PostgreSQL has
// admitted it as raftproxy, Screen begins a trial login without those settings. Unless PostgreSQL then asks for a
// credential, Send omits them too.
func (st *Packet) Screen(u *Upstream, a *Rules, deadline time.Time) error {
	st.screened = nil
	if !a.identifiesProxy(u.Network) || a.AllowTrust || st.certified() {
		return nil
	}
	harmless := st.withHarmlessParameters()
	if len(harmless) == len(st.Raw) {
		return nil
	}
	if isLocal(st.Conn.RemoteAddr()) && (a.RequireOwnUser == nil || a.RequireOwnUser(st.Conn) == nil) {
		return nil
	}

	server, err := u.Dial(a, deadline)
	if err != nil {
		return err
	}
	defer server.Close()
	defer context.AfterFunc(u.Context, func() { _ = server.Close() })()
	st.screened = harmless
	if err := st.Send(server, deadline); err != nil {
		return err
	}

	asks, err := asksForCredential(server)
	if asks {
		st.screened = nil
	}
	return err
}

// asksForCredential reads the server's answer to a startup packet. It reads the whole request for a credential, because
// closing a connection with unread data would reset it, and PostgreSQL would log that.
func asksForCredential(server io.Reader) (bool, error) {
	start := make([]byte, pgwire.HeaderSize+4)
	if _, err := io.ReadFull(server, start); err != nil {
		return false, err
	}
	typ, size := pgwire.Header(start)
	if typ != pgwire.Authentication || binary.BigEndian.Uint32(start[pgwire.HeaderSize:]) == authOK {
		return false, nil
	}
	_, err := io.CopyN(io.Discard, server, int64(size-len(start)))
	return err == nil, err
}

// withHarmlessParameters returns a packet for protocol 3.0 that has only the harmlessParameters of st.
func (st *Packet) withHarmlessParameters() []byte {
	raw := []byte{0, 0, 0, 0, 0, 3, 0, 0} // the length, and the protocol version
	for name, value := range st.parameters {
		if slices.Contains(harmlessParameters, strings.ToLower(name)) {
			raw = append(raw, name+"\x00"+value+"\x00"...)
		}
	}
	raw = append(raw, 0)
	binary.BigEndian.PutUint32(raw, uint32(len(raw)))
	return raw
}

// certified reports whether the client has presented a certificate for the user that it logs in as. As in
// PostgreSQL's cert method, the common name must equal the user name.
func (st *Packet) certified() bool {
	secure := st.TLS()
	if secure == nil {
		return false
	}
	cs := secure.ConnectionState()
	user := st.User()
	return len(cs.VerifiedChains) > 0 && user != "" && cs.PeerCertificates[0].Subject.CommonName == user
}
