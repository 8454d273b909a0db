package primary

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/jackc/pgx/v5/pgproto3"
	"github.com/rs/zerolog"

	"github.com/raftproxy/raftproxy/internal/testing/simnet"
)

// moment is enough simulated time for a login, a query and a proposal to the group.
const moment = 10 * time.Millisecond

// simulation has the servers a, b and c, and a group. At first, a is the primary, and the others are its standbys.
// The address of a server is also the name of its host.
type simulation struct {
	t       *testing.T
	network *simnet.Network
	group   *fakeGroup
	a, b    *fakeServer
	nodes   []*node
}

// simulate runs a test in a bubble of testing/synctest, whose clock advances only when all goroutines wait.
func simulate(t *testing.T, test func(*testing.T, *simulation)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		t.Cleanup(func() { time.Sleep(time.Hour) }) // pgconn closes connections in the background
		s := &simulation{t: t, network: simnet.New(), group: &fakeGroup{changed: make(chan struct{})}}
		s.a, s.b = s.startServer("a", Writable), s.startServer("b", Standby)
		s.startServer("c", Standby)
		test(t, s)
	})
}

// node is a Finder with the roles that it has last reported.
type node struct {
	*Finder
	mu    sync.Mutex
	roles Roles
}

// startNodes starts nodes on the hosts node0, node1 and so on, which must find a. It returns shortly after they have
// queried the servers, so the next queries are almost a second away.
func (s *simulation) startNodes(count int) {
	s.t.Helper()
	for range count {
		n, host := &node{}, s.network.Host(fmt.Sprint("node", len(s.nodes)))
		n.Finder = Start(Config{
			Servers: []string{"a", "b", "c"}, Group: s.group, Logger: zerolog.Nop(),
			Tell: func(r Roles) {
				n.mu.Lock()
				defer n.mu.Unlock()
				n.roles = r
			},
			Dial: func(address string, deadline time.Time) (net.Conn, error) {
				ctx, cancel := context.WithDeadline(context.Background(), deadline)
				defer cancel()
				return host.Dial(ctx, address)
			},
		})
		s.t.Cleanup(n.Stop)
		s.nodes = append(s.nodes, n)
	}
	time.Sleep(3*time.Second + 5*moment)
	s.wantPrimary("a")
}

// primary returns the address of the server to which the node connects clients, or "".
func (n *node) primary() string {
	n.mu.Lock()
	defer n.mu.Unlock()
	if i := slices.Index(n.roles.Roles, Primary); i >= 0 {
		return n.roles.Addresses[i]
	}
	return ""
}

// wantPrimary checks the primary of all nodes. "" means that there is none.
func (s *simulation) wantPrimary(want string) {
	s.t.Helper()
	for i, n := range s.nodes {
		if got := n.primary(); got != want {
			s.t.Fatalf("node %d has the primary %q, not %q: %+v", i, got, want, n.Status())
		}
	}
}

// wantPrimaryFor checks that the primary of all nodes stays the same for some time.
func (s *simulation) wantPrimaryFor(d time.Duration, want string) {
	s.t.Helper()
	for end := time.Now().Add(d); time.Now().Before(end); time.Sleep(min(moment, time.Until(end))) {
		s.wantPrimary(want)
	}
	s.wantPrimary(want)
}

// isolate cuts a host off from all others.
func (s *simulation) isolate(host string) {
	s.network.Cut(func(from, to string) bool { return from == host || to == host })
}

// separate cuts the link between two hosts.
func (s *simulation) separate(one, other string) {
	s.network.Cut(func(from, to string) bool { return from == one && to == other || from == other && to == one })
}

// timeLog records the times of events. It is safe for concurrent use.
type timeLog struct {
	mu    sync.Mutex
	times []time.Time
}

func (l *timeLog) add() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.times = append(l.times, time.Now())
}

func (l *timeLog) last() time.Time {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.times[len(l.times)-1]
}

// wantInterval waits for the duration d, and checks the interval between the events in this time. Each interval may be
// longer by slack.
func (l *timeLog) wantInterval(t *testing.T, d, want, slack time.Duration) {
	t.Helper()
	began := time.Now()
	time.Sleep(d)
	l.mu.Lock()
	defer l.mu.Unlock()
	times := slices.DeleteFunc(slices.Clone(l.times), began.After)
	if len(times) < int(d/(want+slack)) {
		t.Fatalf("%d events in %v, not one every %v", len(times), d, want)
	}
	for i := 1; i < len(times); i++ {
		if got := times[i].Sub(times[i-1]); got < want || got > want+slack {
			t.Fatalf("an interval of %v, not %v", got, want)
		}
	}
}

// fakeServer answers every query as PostgreSQL answers stateQuery.
type fakeServer struct {
	listener        net.Listener
	logins, queries timeLog

	mu       sync.Mutex
	state    State // Silent refuses logins
	timeline int
	conns    []net.Conn
}

// startServer starts a server on timeline 1 until the test ends.
func (s *simulation) startServer(address string, state State) *fakeServer {
	s.t.Helper()
	l, err := s.network.Host(address).Listen(address)
	if err != nil {
		s.t.Fatal(err)
	}
	server := &fakeServer{listener: l, state: state, timeline: 1}
	s.t.Cleanup(server.crash)
	go func() {
		for c, err := l.Accept(); err == nil; c, err = l.Accept() {
			server.mu.Lock()
			server.conns = append(server.conns, c)
			server.mu.Unlock()
			go server.serve(c)
		}
	}()
	return server
}

func (s *fakeServer) serve(c net.Conn) {
	defer c.Close()
	client := pgproto3.NewBackend(c, c)
	first, _ := client.ReceiveStartupMessage()
	if _, ok := first.(*pgproto3.StartupMessage); !ok {
		return
	}
	s.logins.add()
	if state, _ := s.get(); state == Silent {
		client.Send(&pgproto3.ErrorResponse{Severity: "FATAL", Code: "28P01", Message: "wrong password"})
		_ = client.Flush()
		return
	}
	client.Send(&pgproto3.AuthenticationOk{})
	for {
		client.Send(&pgproto3.ReadyForQuery{TxStatus: 'I'})
		if client.Flush() != nil {
			return
		}
		request, _ := client.Receive()
		if _, ok := request.(*pgproto3.Query); !ok {
			return
		}
		s.queries.add()
		state, timeline := s.get()
		recovering := "f"
		if state == Standby {
			recovering = "t"
		}
		client.Send(&pgproto3.RowDescription{Fields: make([]pgproto3.FieldDescription, 4)})
		client.Send(&pgproto3.DataRow{Values: [][]byte{[]byte(recovering), fmt.Append(nil, timeline), []byte("1"), []byte("system")}})
		client.Send(&pgproto3.CommandComplete{CommandTag: []byte("SELECT 1")})
	}
}

func (s *fakeServer) get() (state State, timeline int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.state, s.timeline
}

func (s *fakeServer) set(state State, timeline int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.state, s.timeline = state, timeline
}

// disconnect closes all connections.
func (s *fakeServer) disconnect() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, c := range s.conns {
		_ = c.Close()
	}
}

func (s *fakeServer) crash() {
	_ = s.listener.Close()
	s.disconnect()
}

// fakeGroup implements Group.
type fakeGroup struct {
	proposals timeLog

	mu       sync.Mutex
	down     bool // proposals get no answer
	value    []byte
	revision uint64
	changed  chan struct{}
}

func (g *fakeGroup) setDown(down bool) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.down = down
}

func (g *fakeGroup) Load() ([]byte, uint64, error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.value, g.revision, nil
}

func (g *fakeGroup) Store(ctx context.Context, value []byte, revision uint64) (bool, error) {
	g.proposals.add()
	time.Sleep(time.Millisecond)
	g.mu.Lock()
	if g.down {
		g.mu.Unlock()
		<-ctx.Done()
		return false, errors.New("no majority")
	}
	defer g.mu.Unlock()
	if revision != g.revision {
		return false, nil
	}
	g.value, g.revision = value, revision+1
	close(g.changed)
	g.changed = make(chan struct{})
	return true, nil
}

func (g *fakeGroup) Changed() <-chan struct{} {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.changed
}
