package startup

import (
	"bytes"
	"crypto/tls"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"regexp"
	"strings"
	"time"

	"github.com/rs/zerolog"

	"github.com/raftproxy/raftproxy/internal/postgres/pgwire"
	"github.com/raftproxy/raftproxy/internal/sqlstate"
)

// Types of Authentication messages that the proxy handles.
const (
	authOK        = 0
	authSASL      = 10
	authSASLFinal = 12
)

const (
	// maxClientMessage is PostgreSQL's own limit for a message from a client that has not logged in
	// (PG_MAX_AUTH_TOKEN_LENGTH), plus the header.
	maxClientMessage = pgwire.HeaderSize + 65535
	// maxServerMessage is the size limit for a message from PostgreSQL before the login completes.
	maxServerMessage = 1 << 20
)

// scramPlus is the SASL mechanism with channel binding, which uses the server's certificate to bind the login to the
// TLS connection.
const scramPlus = "SCRAM-SHA-256-PLUS"

// login relays authentication messages between the client and PostgreSQL. It forwards one message from the client for
// each authentication request from PostgreSQL, and ends with AuthenticationOk. The session only moves to an event loop
// after that, because the event loop has no limits that would stop an unauthenticated client from abusing it.
type login struct {
	host           Host
	client, server net.Conn
	fromServer     io.Reader // reads from server, beginning with what AwaitAnswer has read
	st             *Packet
	a              *Rules
	deadline       time.Time

	asked     bool       // PostgreSQL has requested a credential
	answer    chan error // result of the goroutine that forwards the client's answer; nil if none runs
	noBinding bool       // the client must not select the SASL mechanism scramPlus
	hidesPlus bool       // PostgreSQL has offered scramPlus, but the client has no TLS

	welcome []byte // AuthenticationOk from PostgreSQL
}

var (
	// ErrLeft is returned if the client ends the login.
	ErrLeft = errors.New("proxy: the client has ended its login")
	// ErrLate is passed to Host.Unreachable if PostgreSQL takes too long.
	ErrLate = errors.New("the login did not finish within raftproxy's startup-timeout")
	// ErrUpstreamPlain accompanies a LoginError if the server may have refused the login for lack of TLS.
	ErrUpstreamPlain = errors.New("raftproxy connects without TLS: if the server requires it, set upstream-tls")
	errLoginEnded    = errors.New("proxy: PostgreSQL did not accept the login")
	errAnswerCut     = errors.New("proxy: incomplete authentication message from the client")
)

// LoginError is returned by Login if PostgreSQL has refused the client, or if the client has not answered correctly and
// in time. Login has not logged it.
type LoginError struct {
	Err *sqlstate.Error // the error that was sent to the client
}

// Error implements error.
func (e *LoginError) Error() string {
	return "proxy: login failed: " + sqlstate.Printable(e.Err.Message)
}

// Unwrap returns Err.
func (e *LoginError) Unwrap() error { return e.Err }

// Host provides the functions of the proxy server that a login needs.
type Host interface {
	// Guard calls do. If do panics, Guard returns an error, so that a defect ends the login and not the process.
	Guard(do func() error) error
	// Reject sends the client an error that refuses the session.
	Reject(c net.Conn, e *sqlstate.Error)
	// Unreachable returns the error for the client if PostgreSQL does not answer as expected.
	Unreachable(err error) *sqlstate.Error
	// Warn starts a log line about a refused client.
	Warn() *zerolog.Event
}

// Send sends the startup packet to a server. The deadline remains set on the connection.
func (st *Packet) Send(server net.Conn, deadline time.Time) error {
	st.answer = nil
	if err := server.SetDeadline(deadline); err != nil {
		return err
	}
	raw := st.Raw
	if st.screened != nil {
		raw = st.screened
	}
	_, err := server.Write(raw)
	return err
}

// AwaitAnswer waits until the server begins to answer after Send, and returns the answer as refusal if it is an error.
// The client gets nothing, so the packet can still be sent to another server. Otherwise Login processes the answer.
func (st *Packet) AwaitAnswer(server net.Conn) (refusal *sqlstate.Error, err error) {
	typ, body, err := st.readAnswer(server)
	if typ == pgwire.NegotiateVersion && body != nil { // PostgreSQL sends it even before a refusal
		typ, body, err = st.readAnswer(server)
	}
	if typ != pgwire.ErrorResponse || body == nil {
		return nil, err
	}
	return pgwire.ReadError(body), nil
}

// readAnswer appends the header of the server's next message to st.answer. If AwaitAnswer needs the message's body,
// readAnswer also appends that, and returns it.
func (st *Packet) readAnswer(server net.Conn) (typ byte, body []byte, err error) {
	header := make([]byte, pgwire.HeaderSize)
	if _, err := io.ReadFull(server, header); err != nil {
		return 0, nil, err
	}
	st.answer = append(st.answer, header...)

	typ, size := pgwire.Header(header)
	needed := typ == pgwire.ErrorResponse || typ == pgwire.NegotiateVersion
	if !needed || size < pgwire.HeaderSize || size > maxServerMessage {
		return typ, nil, nil
	}

	body = make([]byte, size-pgwire.HeaderSize)
	if _, err := io.ReadFull(server, body); err != nil {
		return 0, nil, err
	}
	st.answer = append(st.answer, body...)
	return typ, body, nil
}

// Login authenticates the client of st. It returns PostgreSQL's AuthenticationOk, which the caller must send to
// the client. After an error, both connections are closed.
func Login(host Host, st *Packet, server net.Conn, a *Rules, deadline time.Time) (welcome []byte, err error) {
	l := &login{host: host, client: st.Conn, server: server, st: st, a: a, deadline: deadline}
	l.fromServer = io.MultiReader(bytes.NewReader(st.answer), server)
	err = host.Guard(l.run)
	if err != nil {
		l.st.discard()
		l.client.Close()
		l.server.Close()
		if l.answer != nil {
			err = errors.Join(err, <-l.answer)
		}
	}
	return l.welcome, err
}

func (l *login) run() error {
	for {
		msg, err := l.readServerMessage()
		if err != nil {
			return err
		}

		if msg[0] == pgwire.Authentication {
			kind := binary.BigEndian.Uint32(msg[pgwire.HeaderSize:])
			if kind == authOK {
				if l.plain() {
					l.a.plainLoginAt.Store(new(time.Now()))
				}
				l.welcome = msg
				return l.admit()
			}
			if l.st.screened != nil { // the session would lack the client's settings
				return l.reject(errScreened)
			}
			msg, err = l.expectAnswer(kind, msg)
			if err != nil {
				return err
			}
		}

		if _, err := l.client.Write(msg); err != nil {
			return err
		}
	}
}

// readServerMessage reads a message from PostgreSQL. If PostgreSQL ends the login instead, by sending an ErrorResponse
// or by closing the connection, readServerMessage forwards all remaining data to the client and returns an error.
func (l *login) readServerMessage() ([]byte, error) {
	var hdr [pgwire.HeaderSize]byte
	if n, err := io.ReadFull(l.fromServer, hdr[:]); err != nil {
		return nil, l.forwardEnd(hdr[:n], err)
	}

	typ, size := pgwire.Header(hdr[:])
	least := pgwire.HeaderSize
	switch typ {
	case pgwire.Authentication:
		least += 4
	case pgwire.NegotiateVersion, pgwire.NoticeResponse, pgwire.ParameterStatus:
	case pgwire.ErrorResponse:
		if size < least || size > maxServerMessage { // in the format of protocol 2, as after a failed fork
			return nil, l.forwardEnd(hdr[:], nil)
		}
	default:
		return nil, l.notPostgres(hdr[:])
	}
	if size < least || size > maxServerMessage {
		return nil, l.notPostgres(hdr[:])
	}

	msg := make([]byte, size)
	copy(msg, hdr[:])
	if n, err := io.ReadFull(l.fromServer, msg[pgwire.HeaderSize:]); err != nil {
		return nil, l.forwardEnd(msg[:pgwire.HeaderSize+n], err)
	}

	if typ == pgwire.ErrorResponse {
		return nil, l.forwardRefusal(msg)
	}
	return msg, nil
}

// mayDemandTLS matches the error messages with which servers that require TLS refuse a login, such as PgBouncer's "SSL
// required". PostgreSQL's message is "no pg_hba.conf entry for host …, no encryption". Its wording depends on the
// version and the language, so the pattern relies on the file name pg_hba.conf, which never changes.
var mayDemandTLS = regexp.MustCompile(`\b(pg_hba\.conf|SSL|TLS|sslmode)\b`)

// plainLoginProof is how long a successful login without TLS counts as proof that the server does not require TLS. The
// proof expires because an operator may change pg_hba.conf at any time.
const plainLoginProof = 10 * time.Second

// plain reports whether the connection to the server uses TCP without TLS.
func (l *login) plain() bool {
	_, plain := l.server.(*net.TCPConn)
	return plain
}

// forwardRefusal forwards the ErrorResponse that ends the login. The error may mean that the server requires TLS.
// Changing the client's sslmode cannot fix that, so forwardRefusal then adds the actual remedy, the upstream-tls
// setting. The remedy goes into the message rather than the hint, because many drivers do not show hints.
func (l *login) forwardRefusal(msg []byte) error {
	refusal := pgwire.ReadError(msg[pgwire.HeaderSize:])
	// A reject line in pg_hba.conf may exclude one user, or it may demand TLS, as in "hostnossl all all all reject". The
	// error message is the same in both cases. But if another login without TLS has recently succeeded, the line cannot be
	// demanding TLS of everyone, so it only excludes this user.
	last := l.a.plainLoginAt.Load()
	othersPass := last != nil && time.Since(*last) < plainLoginProof
	excluded := othersPass && strings.Contains(refusal.Message, "pg_hba.conf rejects")
	if !l.plain() || l.asked || excluded || !mayDemandTLS.MatchString(refusal.Message) {
		return errors.Join(&LoginError{refusal}, l.forwardEnd(msg, nil))
	}

	refusal.Message += " (" + ErrUpstreamPlain.Error() + ")"
	var body []byte
	for _, field := range pgwire.Fields(msg[pgwire.HeaderSize:]) {
		if field[0] == pgwire.FieldMessage {
			field = field[:1] + refusal.Message
		}
		body = append(body, field+"\x00"...)
	}
	msg = pgwire.New(pgwire.ErrorResponse, append(body, 0))
	return errors.Join(&LoginError{refusal}, ErrUpstreamPlain, l.forwardEnd(msg, nil))
}

// notPostgres tells the client and the operator that the server at the upstream address is not PostgreSQL.
func (l *login) notPostgres(said []byte) error {
	err := fmt.Errorf("the server is not PostgreSQL: its response began with %q", said)
	return l.reject(l.host.Unreachable(err))
}

// timedOut tells the client that the deadline has passed. If PostgreSQL was too slow, the client gets an error that
// allows it to try another server. If the client itself did not answer in time, it gets an authentication timeout
// error.
func (l *login) timedOut() error {
	if l.answer != nil && len(l.answer) == 0 {
		return l.fail(&sqlstate.Error{State: sqlstate.QueryCanceled, Message: "canceling authentication due to timeout"})
	}
	return l.reject(l.host.Unreachable(ErrLate))
}

// forwardEnd sends the client the data already read, and everything that PostgreSQL sends until it closes the
// connection. err is the error of the last read, if any.
func (l *login) forwardEnd(read []byte, err error) error {
	if errors.Is(err, os.ErrDeadlineExceeded) {
		return l.timedOut()
	}

	if len(read) > 0 {
		if _, err := l.client.Write(read); err != nil {
			return err
		}
	}
	if _, err := io.Copy(l.client, l.fromServer); err != nil {
		return err
	}
	return errLoginEnded
}

// expectAnswer starts a goroutine that forwards the client's answer to the authentication request in msg. It returns
// the request in the form in which the client must get it.
func (l *login) expectAnswer(kind uint32, msg []byte) ([]byte, error) {
	if kind == authSASLFinal {
		return msg, nil // no answer follows
	}

	if l.answer != nil {
		// PostgreSQL must have received the previous answer, or it would not send another request.
		select {
		case err := <-l.answer:
			if err != nil {
				l.answer = nil
				return nil, err
			}
		case <-time.After(time.Until(l.deadline)):
			return nil, l.timedOut()
		}
	}

	l.asked = true
	l.noBinding = false
	l.hidesPlus = false
	if postgres, ok := l.server.(*tls.Conn); ok && kind == authSASL {
		if l.st.TLS() != nil {
			l.noBinding = !sameCertificate(l.a.client, postgres)
		} else {
			// The client has no TLS connection to bind to, so hide scramPlus from it. PostgreSQL offers that mechanism only
			// because raftproxy's own connection to PostgreSQL uses TLS.
			l.hidesPlus = bytes.Contains(msg, []byte(scramPlus))
			msg = withoutMechanism(msg, scramPlus)
		}
	}

	answer := make(chan error, 1)
	l.answer = answer
	go func() {
		err := l.host.Guard(l.forwardAnswer)
		if err != nil && !errors.Is(err, os.ErrDeadlineExceeded) {
			l.server.Close() // the login has failed
		}
		answer <- err
	}()
	return msg, nil
}

// forwardAnswer forwards one message from the client to PostgreSQL.
func (l *login) forwardAnswer() error {
	var hdr [pgwire.HeaderSize]byte
	if n, err := io.ReadFull(l.client, hdr[:]); err != nil {
		if n > 0 {
			return fmt.Errorf("%w: %w", errAnswerCut, err)
		}
		return err
	}

	typ, size := pgwire.Header(hdr[:])
	switch {
	case typ == pgwire.Terminate:
		return ErrLeft
	case typ != pgwire.Password:
		return l.fail(&sqlstate.Error{
			State: sqlstate.ProtocolViolation, Message: fmt.Sprintf("expected password response, got message type %d", typ),
		})
	case size < pgwire.HeaderSize || size > maxClientMessage:
		return l.fail(&sqlstate.Error{
			State:   sqlstate.ProtocolViolation,
			Message: "invalid length of an authentication message",
		})
	}

	msg := make([]byte, size)
	copy(msg, hdr[:])
	if _, err := io.ReadFull(l.client, msg[pgwire.HeaderSize:]); err != nil {
		return fmt.Errorf("%w: %w", errAnswerCut, err)
	}

	mechanism, response, _ := bytes.Cut(msg[pgwire.HeaderSize:], []byte{0})
	if supportsBinding := len(response) > 4 && response[4] == 'y'; l.hidesPlus && supportsBinding { // after the length
		return l.fail(errDriverNeedsTLS)
	}
	if l.noBinding && string(mechanism) == scramPlus {
		l.host.Warn().Str("remedy", "set channel_binding=disable in the client, or finish renewing a shared certificate").
			Msg("client refused: channel binding requires that raftproxy and PostgreSQL have the same certificate")
		return l.reject(ErrChannelBinding)
	}
	_, err := l.server.Write(msg)
	return err
}

// errDriverNeedsTLS is the error for a client without TLS that sends the SCRAM flag "y", as Npgsql does. With this
// flag, the client states that the server has not offered channel binding. PostgreSQL did offer it, and so would
// suspect a downgrade attack. raftproxy cannot change the flag, because the client signs it. The remedy is in the error
// message, because by default Npgsql shows neither details nor hints.
var errDriverNeedsTLS = &sqlstate.Error{
	State: sqlstate.InvalidAuthorizationSpecification,
	Message: "this driver needs TLS to raftproxy, because raftproxy uses TLS to PostgreSQL: " +
		"set client-tls on the node, and require TLS in the client (Npgsql: SSL Mode=VerifyFull)",
}

// ErrChannelBinding is passed to Host.Reject if a client binds its login to a certificate that PostgreSQL lacks.
var ErrChannelBinding = &sqlstate.Error{
	State:   sqlstate.InvalidAuthorizationSpecification,
	Message: "channel binding (SCRAM-SHA-256-PLUS) cannot work: raftproxy and PostgreSQL have different certificates",
	Detail: "The connections from the client to raftproxy and from raftproxy to PostgreSQL are both encrypted, " +
		"and the client's login is bound to a certificate that PostgreSQL does not have.",
	Hint: "Connect with channel_binding=disable (JDBC: channelBinding=disable). " +
		"If you run PostgreSQL yourself, you can instead use its certificate as client-tls-cert.",
}

// reject sends the client an error that refuses the session, and returns that error.
func (l *login) reject(e *sqlstate.Error) error {
	l.host.Reject(l.client, e)
	return e
}

// fail is like reject, but returns a LoginError.
func (l *login) fail(e *sqlstate.Error) error {
	l.host.Reject(l.client, e)
	return &LoginError{e}
}

// admit accepts the client after AuthenticationOk, unless the client needs a credential and has presented none. This
// check is needed because PostgreSQL sees every connection as coming from raftproxy. Without it, a pg_hba.conf rule
// that trusts raftproxy's machine would in effect trust the whole network, and a rule that trusts raftproxy's Unix user
// would trust all local users.
func (l *login) admit() error {
	if l.answer != nil {
		if err := l.interrupt(); err != nil {
			return err
		}
	}

	if l.asked || l.a.AllowTrust || l.st.certified() {
		return nil
	}
	refusal := l.refusalWithoutCredential()
	if refusal == nil && l.st.screened != nil { // the session would lack the client's settings
		return l.reject(errScreened)
	}
	if refusal == nil {
		return nil
	}
	l.host.Warn().Msg("client refused: PostgreSQL did not ask it for credentials")
	_, _ = l.server.Write(pgwire.New(pgwire.Terminate, nil))
	return l.reject(refusal)
}

// refusalWithoutCredential returns the reason why this client needs a credential, or nil if it needs none.
func (l *login) refusalWithoutCredential() *sqlstate.Error {
	const message = "PostgreSQL accepts user %q without a password, which raftproxy does not allow %s"
	const hint = "Require a password (scram-sha-256) in pg_hba.conf for connections from raftproxy, or "

	if from := l.client.RemoteAddr(); !isLocal(from) {
		return &sqlstate.Error{
			State:   sqlstate.InvalidAuthorizationSpecification,
			Message: fmt.Sprintf(message, l.st.User(), "from the network"),
			Detail: "PostgreSQL sees only raftproxy's address, so a rule in pg_hba.conf such as " +
				"trust or peer would admit any client. This client's address is " + hostOf(from) + ".",
			Hint: hint + "set allow-trust-from-network to admit all clients.",
		}
	}

	if !l.a.identifiesProxy(l.server.RemoteAddr().Network()) || l.a.RequireOwnUser == nil {
		return nil
	}
	if err := l.a.RequireOwnUser(l.client); err != nil {
		return &sqlstate.Error{
			State:   sqlstate.InvalidAuthorizationSpecification,
			Message: fmt.Sprintf(message, l.st.User(), "for other Unix users"),
			Detail: "A rule in pg_hba.conf such as peer or cert would identify raftproxy instead of this client. " +
				"The check of the client's Unix user failed: " + err.Error() + ".",
			Hint: hint + "connect as root or the node's user.",
		}
	}
	return nil
}

// interrupt stops waiting for the client's answer to an authentication request, when PostgreSQL no longer needs that
// answer.
func (l *login) interrupt() error {
	if err := l.client.SetReadDeadline(time.Unix(1, 0)); err != nil {
		return err
	}

	err := <-l.answer
	l.answer = nil
	if interrupted := errors.Is(err, os.ErrDeadlineExceeded) && !errors.Is(err, errAnswerCut); err != nil && !interrupted {
		return err
	}
	return l.client.SetReadDeadline(time.Time{})
}

// withoutMechanism removes a mechanism from the list in an AuthenticationSASL message.
func withoutMechanism(msg []byte, name string) []byte {
	return pgwire.Finish(bytes.Replace(msg, []byte(name+"\x00"), nil, 1), 0)
}
