package transport

import (
	"context"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/rs/zerolog"
	"golang.org/x/sys/unix"

	"github.com/raftproxy/raftproxy/internal/sys/repeats"
)

// Host owns a Transport. Its methods are called from many goroutines and must not block.
type Host interface {
	// StatusText returns the text of this process's status messages.
	StatusText() []byte
	// Answer handles the status message of another process and returns the text of the answer. member
	// reports whether Raft messages from that process are accepted.
	Answer(from StatusMessage) (text []byte, member bool)
	// Answered handles the answer to one of this process's status messages.
	Answered(from StatusMessage)
	// Lost is called after a link has ended and could not be reestablished. gone reports whether the
	// address refuses connections, which means that no process listens there any more.
	Lost(number, id uint64, gone bool)
}

// Receiver handles Raft messages and snapshots from members. If it returns an error, the connection is
// closed.
type Receiver interface {
	// Messages handles a batch from another process, and returns the number of messages in the batch. from is the ID of
	// that process's data directory.
	Messages(from uint64, payload []byte) (count int, err error)
	// Chunk handles a part of a snapshot.
	Chunk(from uint64, payload []byte) error
}

// Config configures a Transport.
type Config struct {
	Number uint64       // member number of this process
	ID     uint64       // ID of its data directory
	Listen string       // host:port to bind
	TLS    *Credentials // nil disables TLS
	Host   Host
	Logger zerolog.Logger
	// Admit returns an error if c, which was accepted at the bound address, must be refused. It may be nil.
	Admit func(bound net.Addr, c net.Conn) error
	// Network replaces TCP, unless it is nil.
	Network Network
	// Notes receives the notes of members. If it is nil, no notes are sent or received.
	Notes Notes
	// Reconnected is called, unless it is nil, when another connection to a data directory has replaced the main link.
	// Messages to it may have been lost. It must not block.
	Reconnected func(id uint64)
}

// Network opens connections. Its errors must be like those of package net.
type Network interface {
	Listen(address string) (net.Listener, error)
	Dial(ctx context.Context, address string) (net.Conn, error)
}

// tcp is the real network, as provided by the operating system.
type tcp struct{}

func (tcp) Listen(address string) (net.Listener, error) { return net.Listen("tcp", address) }

func (tcp) Dial(ctx context.Context, address string) (net.Conn, error) {
	return new(net.Dialer).DialContext(ctx, "tcp", address)
}

func (c *Config) network() Network {
	if c.Network == nil {
		return tcp{}
	}
	return c.Network
}

// Transport manages the connections of a process to the other processes of the group.
type Transport struct {
	cfg      Config
	listener net.Listener
	ctx      context.Context // canceled by Close
	cancel   context.CancelFunc
	tasks    sync.WaitGroup
	callers  callers

	receiver atomic.Pointer[Receiver] // points to nil while there is no Raft node
	traffic  sync.Map                 // *traffic by member number
	warnings repeats.Filter

	mu      sync.Mutex
	links   map[uint64]*link // by member number
	changed chan struct{}    // closed and replaced when a link comes up
}

// Listen returns a Transport that accepts connections. It drops Raft messages until Attach is called.
func Listen(cfg Config) (*Transport, error) {
	l, err := cfg.network().Listen(cfg.Listen)
	if err != nil {
		return nil, err
	}
	t := New(cfg)
	t.listener = l
	t.tasks.Go(t.accept)
	return t, nil
}

// New returns a Transport that opens connections, but accepts none.
func New(cfg Config) *Transport {
	t := &Transport{
		cfg:      cfg,
		links:    make(map[uint64]*link),
		changed:  make(chan struct{}),
		warnings: repeats.Filter{Lines: 1},
	}
	t.ctx, t.cancel = context.WithCancel(context.Background())
	t.Attach(nil)
	return t
}

// Ask sends one status message to the process at an address, and returns its answer.
func Ask(ctx context.Context, cfg Config, address string) (StatusMessage, error) {
	t := New(cfg)
	defer t.cancel()
	c, err := t.dial(ctx, 0, 0, address, dialLimit)
	if err != nil {
		return StatusMessage{}, err
	}
	c.close()
	return c.peer, nil
}

// Attach sets the Receiver. If r is nil, Raft messages from members are dropped.
func (t *Transport) Attach(r Receiver) { t.receiver.Store(&r) }

// Close closes all connections and waits for all goroutines to end.
func (t *Transport) Close() (err error) {
	t.mu.Lock() // no call of Connect adds a task after this
	t.cancel()
	t.mu.Unlock()

	if l, ok := t.listener.(*net.TCPListener); ok {
		// Shut the socket down first. A child process shares the socket between fork and exec, and during that time Close
		// alone would not free the port.
		if socket, err := l.SyscallConn(); err == nil {
			_ = socket.Control(func(fd uintptr) { _ = unix.Shutdown(int(fd), unix.SHUT_RD) })
		}
	}
	if t.listener != nil {
		err = t.listener.Close()
	}

	t.tasks.Wait()
	return err
}

// Peer identifies a data directory and lists the addresses at which its process may listen, in the
// order in which they are tried.
type Peer struct {
	ID        uint64 // 0 matches any directory
	Addresses []string
}

func (p Peer) matches(id uint64) bool { return p.ID == 0 || p.ID == id }

// Connect maintains a link to each of the given members, and closes all other links. The keys of the map are member
// numbers.
func (t *Transport) Connect(members map[uint64]Peer) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for number, l := range t.links {
		if _, ok := members[number]; !ok {
			delete(t.links, number)
			l.close()
		}
	}

	if t.ctx.Err() != nil {
		return
	}

	for number, peer := range members {
		if l := t.links[number]; l != nil {
			l.setPeer(peer)
			continue
		}
		t.links[number] = startLink(t, number, peer)
	}
}

// SendStatus sends a status message on each link immediately. It does not wait for the answers.
func (t *Transport) SendStatus() {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, l := range t.links {
		l.sendStatusSoon()
		l.express.sendStatusSoon()
	}
}

// reachable is called when a member has connected to this process. If a link to that member is down, reachable makes
// the link try to reconnect immediately.
func (t *Transport) reachable(number uint64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for l := t.links[number]; l != nil; l = l.express {
		if !l.up() {
			signal(l.retry)
		}
	}
}

// Connected reports whether the link to a member is up.
func (t *Transport) Connected(number uint64) bool {
	t.mu.Lock()
	l := t.links[number]
	t.mu.Unlock()
	return l != nil && l.up()
}

// Trouble returns an error if a process accepts connections at a member's address, but the link cannot be established.
func (t *Transport) Trouble(number uint64) error {
	t.mu.Lock()
	l := t.links[number]
	t.mu.Unlock()
	if l == nil {
		return nil
	}
	return l.trouble()
}

// HasCaller reports whether the process of a data directory, member or not, is connected to this one.
func (t *Transport) HasCaller(id uint64) bool { return t.callers.has(id) }

// notifyLinkUp wakes the goroutines that are waiting for a link to come up.
func (t *Transport) notifyLinkUp() {
	t.mu.Lock()
	defer t.mu.Unlock()
	close(t.changed)
	t.changed = make(chan struct{})
}

func (t *Transport) status(text []byte) StatusMessage {
	return StatusMessage{Number: t.cfg.Number, ID: t.cfg.ID, Text: text}
}

// acceptPause is how long accept waits after an error before it tries again.
const acceptPause = 20 * time.Millisecond

// accept accepts connections until Close is called. It retries after errors, because some errors, such as "too many
// open files", are transient.
func (t *Transport) accept() {
	for {
		c, err := t.listener.Accept()
		if err != nil {
			if t.ctx.Err() != nil {
				return
			}
			// Close the connections from non-members, in case they have used up the file descriptors.
			t.callers.closeStrangers()
			t.warnings.Pass("accept", t.cfg.Logger.Warn()).Err(err).Msg("cannot accept connections from other members")
			time.Sleep(acceptPause)
			continue
		}

		from := t.callers.add(c)
		t.tasks.Go(func() {
			defer t.callers.remove(func(c *caller) bool { return c == from })
			err := t.serve(from)
			t.cfg.Logger.Debug().Err(err).Stringer("from", c.RemoteAddr()).Msg("connection from another process ended")
		})
	}
}
