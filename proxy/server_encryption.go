package proxy

import (
	"net"
	"slices"
	"sync"
	"time"

	"github.com/raftproxy/raftproxy/proxy/internal/startup"
)

// Encryption describes the sessions without TLS, and the logins that have failed because of the TLS settings.
type Encryption struct {
	Unencrypted int // sessions whose clients use TCP without TLS
	FellBack    int // unencrypted sessions that began right after channel binding had failed for the same client

	BindingFailures uint64    // logins that were refused because channel binding cannot work
	BindingFailed   time.Time // time of the last one

	// UpstreamRefused is the last time that PostgreSQL refused a login, possibly because raftproxy did not use TLS. A
	// successful login or SetAccess resets it.
	UpstreamRefused time.Time
}

// transport says how the client of a session is connected.
type transport uint8

const (
	transportPrivate  transport = iota // TLS, or a unix socket
	transportPlain                     // TCP without TLS
	transportFellBack                  // the same, after an attempt with TLS
)

const (
	// fallbackWindow applies after a client was refused because channel binding failed. If the same client connects
	// without TLS within this time, the connection counts as its second attempt.
	fallbackWindow = 10 * time.Second
	// maxBindingRefusals limits how many channel binding refusals are remembered, because anyone can cause such a refusal.
	maxBindingRefusals = 1024
)

// clientIdentity identifies a client across connection attempts.
type clientIdentity struct{ host, user, database, application string }

// identityOf returns the identity of a client. Call it before addHost, because addHost adds the client's port to
// application_name, and the port differs for each connection.
func identityOf(st *startup.Packet, address string) clientIdentity {
	host, _, _ := net.SplitHostPort(address)
	return clientIdentity{
		host: host, user: truncated(st.User(), maxName), database: databaseOf(st),
		application: truncated(st.Parameter("application_name"), maxName),
	}
}

type bindingRefusal struct {
	client clientIdentity
	at     time.Time
}

// tlsRefusals remembers logins that have failed because of the TLS settings. If channel binding fails, libpq and pgx by
// default connect again without TLS. The record of the earlier refusal is the only way to tell such clients apart from
// clients that never use TLS.
type tlsRefusals struct {
	mu      sync.Mutex
	summary Encryption       // without the numbers of sessions
	pending []bindingRefusal // refusals without a second attempt so far, the oldest first
}

// noteBinding records that channel binding has failed. It must be called before the client gets the error.
func (r *tlsRefusals) noteBinding(client clientIdentity, now time.Time) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.summary.BindingFailures++
	r.summary.BindingFailed = now
	if len(r.pending) == maxBindingRefusals {
		r.pending = r.pending[1:]
	}
	r.pending = append(r.pending, bindingRefusal{client, now})
}

// classifyPlain returns the transport of a new TCP connection without TLS. The connection counts as a fallback if the
// same client was recently refused. Each refusal is matched with at most one connection.
func (r *tlsRefusals) classifyPlain(client clientIdentity, now time.Time) transport {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.pending = slices.DeleteFunc(r.pending, func(b bindingRefusal) bool { return now.Sub(b.at) > fallbackWindow })
	i := slices.IndexFunc(r.pending, func(b bindingRefusal) bool { return b.client == client })
	if i < 0 {
		return transportPlain
	}
	r.pending = slices.Delete(r.pending, i, i+1)
	return transportFellBack
}

func (r *tlsRefusals) setUpstreamRefused(at time.Time) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.summary.UpstreamRefused = at
}

// encryption returns the current value of Counts.Encryption.
func (s *Server) encryption() Encryption {
	s.refusals.mu.Lock()
	e := s.refusals.summary
	s.refusals.mu.Unlock()

	s.mu.Lock()
	defer s.mu.Unlock()
	for sess := range s.sessions {
		if sess.transport != transportPrivate {
			e.Unencrypted++
		}
		if sess.transport == transportFellBack {
			e.FellBack++
		}
	}
	return e
}
