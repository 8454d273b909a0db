package proxy

import (
	"cmp"
	"encoding/binary"
	"net"
	"slices"
	"strings"
	"time"

	"github.com/rs/zerolog"

	"github.com/raftproxy/raftproxy/internal/sqlstate"
	"github.com/raftproxy/raftproxy/proxy/internal/startup"
)

// SessionStatus describes a session. The client chooses User, Database and Application, which may contain any bytes.
type SessionStatus struct {
	Client      string  `json:"client"` // address of the client, or "[local]" on a unix socket
	User        string  `json:"user"`
	Database    string  `json:"database"`
	Application string  `json:"application"` // application_name, as the server has last reported it
	Server      string  `json:"server"`      // address of the server, as in Config.Upstream
	BackendPID  uint32  `json:"backend_pid"` // 0 until the client has logged in
	AgeSeconds  float64 `json:"age_seconds"`
	Unencrypted bool    `json:"unencrypted,omitempty"` // the client uses TCP without TLS
	FellBack    bool    `json:"fell_back,omitempty"`   // it does so because channel binding has failed
}

// listWait is the time for which ListSessions waits for busy sessions.
const listWait = 2 * time.Second

// ListSessions describes all sessions, the oldest first. The result is never nil. A session that stays busy for two
// seconds is listed without Application and BackendPID.
func (s *Server) ListSessions() []SessionStatus {
	all := s.allSessions()
	slices.SortFunc(all, func(a, b *session) int { return cmp.Compare(a.began, b.began) })

	type details struct {
		index       int
		application string
		pid         uint32
	}
	list := make([]SessionStatus, len(all))
	answers := make(chan details, len(all))
	for i, sess := range all {
		list[i] = sess.status()
		go sess.Do(func() { answers <- details{i, sess.application, sess.backendPID()} })
	}

	deadline := time.After(listWait)
	for range all {
		select {
		case d := <-answers:
			list[d.index].Application = d.application
			list[d.index].BackendPID = d.pid
		case <-deadline:
			return list
		}
	}
	return list
}

// processStart is the point in time from which session.began is measured.
var processStart = time.Now()

// status returns a SessionStatus with only the fields that do not change after the login. The caller need not own the
// session.
func (s *session) status() SessionStatus {
	return SessionStatus{
		Client: s.address, User: s.user, Database: s.database, Server: s.server.Address,
		AgeSeconds:  float64((time.Since(processStart) - s.began).Milliseconds()) / 1000,
		Unencrypted: s.transport != transportPrivate, FellBack: s.transport == transportFellBack,
	}
}

// backendPID returns the process ID of the session's backend, or 0 if the server has not reported it.
func (s *session) backendPID() uint32 {
	if len(s.cancel.key) < 4 {
		return 0
	}
	return binary.BigEndian.Uint32([]byte(s.cancel.key))
}

// addressOf returns the address of a client. On a unix socket it returns "[local]", because the client can choose any
// name for its socket.
func addressOf(client net.Addr) string {
	if client.Network() == "unix" {
		return "[local]"
	}
	return client.String()
}

// maxName is the length in bytes to which PostgreSQL truncates names, including application_name.
const maxName = 63

// truncated returns the first n bytes of text. It copies them, so that the result does not keep the rest of text in
// memory.
func truncated(text string, n int) string { return strings.Clone(text[:min(len(text), n)]) }

// databaseOf returns the database that a startup packet requests. As in PostgreSQL, the default is the user's name.
func databaseOf(st *startup.Packet) string {
	return truncated(cmp.Or(st.Parameter("database"), st.User()), maxName)
}

// addHost appends the address of a TCP client to the application_name in the client's startup packet. Replication
// connections keep their application_name unchanged, because synchronous_standby_names refers to it.
func addHost(st *startup.Packet, client net.Addr) {
	if replicates, _ := st.Replication(); !replicates && client.Network() == "tcp" {
		st.AddSetting("application_name", withAddress(st.Setting("application_name"), client.String()))
	}
}

// withAddress appends an address to an application name. If necessary, it shortens the name, so that PostgreSQL does
// not truncate the address.
func withAddress(name, address string) string {
	if name == "" {
		return address
	}

	suffix := " - " + address
	unused := maxName - len(suffix)
	for i := range len(name) {
		unused--
		if name[i] < ' ' || name[i] > '~' {
			unused -= 3 // PostgreSQL replaces the byte by an escape such as \xc3
		}
		if unused < 0 {
			return strings.ToValidUTF8(name[:i], "") + suffix
		}
	}
	return name + suffix
}

// withLogin adds the user and the database of a client to a log line.
func withLogin(line *zerolog.Event, user, database string) *zerolog.Event {
	return line.Str("user", sqlstate.Printable(user)).Str("database", sqlstate.Printable(database))
}

// maxLoggedError limits the length of an error message in the log, because the message may quote text that the client
// has sent.
const maxLoggedError = 300

// logFailedLogin logs the error that has ended a login. Each SQLSTATE has its own rate limit. Otherwise the errors from
// a server that is starting up or full could crowd out the log lines about wrong passwords.
func (s *session) logFailedLogin(e *sqlstate.Error) {
	state := sqlstate.Printable(truncated(e.State, 5))
	withLogin(s.shared.logLimiter.Pass("login "+state, s.log().Warn()), s.user, s.database).
		Str("upstream", s.server.Address).
		Str("sqlstate", state).Str("error", sqlstate.Printable(truncated(e.Message, maxLoggedError))).Msg("login failed")
}
