package etcd

import (
	"context"
	"crypto/tls"
	"fmt"
	"net"
	"net/http"
	"testing"
	"testing/synctest"
	"time"

	"github.com/raftproxy/raftproxy/cluster"
	"github.com/raftproxy/raftproxy/internal/testing/simnet"
)

const (
	// moment is enough simulated time for a few calls to a group that has a leader.
	moment = 20 * time.Millisecond
	// electionTimeout is the time without a leader after which a member may start an election. It waits for up to twice
	// as long.
	electionTimeout = cluster.DefaultElectionRTT * cluster.DefaultRTT
	// startTime is enough for a new group to elect a leader, even after several split votes.
	startTime = 20 * electionTimeout
)

// simulate runs a test in a bubble of testing/synctest. Its clock advances only when all goroutines wait, so a busy
// machine causes no elections and no timeouts. The test must not call t.Run or t.Parallel, or open a real socket.
func simulate(t *testing.T, test func(*testing.T, *simnet.Network)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		// Panic if the test hangs. The members' tickers keep synctest from detecting a deadlock.
		stuck := time.AfterFunc(time.Hour, func() { panic(t.Name() + " does not end") })
		t.Cleanup(func() {
			stuck.Stop()
			time.Sleep(time.Hour) // let goroutines that wait for a timeout finish
		})
		test(t, simnet.New())
	})
}

// member is a simulated host with a node that serves etcd's API. Its clients run on the same host, as Patroni does.
type member struct {
	node    *cluster.Node
	server  *Server
	network *simnet.Network
	host    string
	address string // the address of the member's etcd API
}

// startGroup starts members with the default timing until the test ends. The first one in the result is the leader.
// certificates is nil if clients do not use TLS.
func startGroup(t *testing.T, network *simnet.Network, size int, certificates *tls.Config) []*member {
	t.Helper()
	group, addresses := make([]*member, size), make(map[uint64]string)
	for i := range group {
		addresses[uint64(i+1)] = network.NewAddress()
	}

	for i := range group {
		m := &member{network: network, host: fmt.Sprint(i + 1), address: network.NewAddress()}
		m.node = startNode(t, uint64(i+1), addresses, new(network.Host(m.host)))
		group[i] = m
	}

	time.Sleep(startTime)
	for _, m := range group {
		if err := m.node.Ready(); err != nil {
			t.Fatalf("member %s is not ready: %v", m.host, err)
		}
		l, err := network.Host(m.host).Listen(m.address)
		if err != nil {
			t.Fatal(err)
		}
		m.server = serve(t, m.node, l, certificates)
	}

	leader := group[0].node.Status().Leader - 1
	group[0], group[leader] = group[leader], group[0]
	return group
}

// startMember starts a group with one member until the test ends.
func startMember(t *testing.T, network *simnet.Network) *member {
	t.Helper()
	return startGroup(t, network, 1, nil)[0]
}

func (m *member) dial(ctx context.Context, _, address string) (net.Conn, error) {
	return m.network.Host(m.host).Dial(ctx, address)
}

// grpc returns a gRPC client with its own connection.
func (m *member) grpc(t *testing.T) *grpcClient {
	c := newGRPCClient(t, "http://"+m.address)
	c.transport().DialContext = m.dial
	return c
}

// json returns a client of the gateway with its own connections.
func (m *member) json(t *testing.T) jsonClient {
	transport := &http.Transport{DialContext: m.dial}
	t.Cleanup(transport.CloseIdleConnections)
	return jsonClient{"http://" + m.address, &http.Client{Transport: transport}}
}

// isolate cuts the host off from all others.
func (m *member) isolate() {
	m.network.Cut(func(from, to string) bool { return (from == m.host) != (to == m.host) })
}

// wantElapsed checks that the time since start is at least want, and longer by at most slack.
func wantElapsed(t *testing.T, what string, start time.Time, want, slack time.Duration) {
	t.Helper()
	if got := time.Since(start); got < want || got > want+slack {
		t.Errorf("%s after %v, not between %v and %v", what, got, want, want+slack)
	}
}
