package cluster

import (
	"bytes"
	"context"
	"fmt"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	pb "github.com/lni/dragonboat/v4/raftpb"

	"github.com/raftproxy/raftproxy/cluster/transport"
	"github.com/raftproxy/raftproxy/internal/testing/need"
)

// narrowNetwork loses large packets while narrow is set, like a host with a wrong MTU.
type narrowNetwork struct {
	transport.Network
	narrow *atomic.Bool
}

func (n narrowNetwork) Dial(ctx context.Context, address string) (net.Conn, error) {
	c, err := n.Network.Dial(ctx, address)
	if err != nil {
		return nil, err
	}
	return &narrowConn{Conn: c, narrow: n.narrow}, nil
}

// narrowPacket is the size of the largest write that passes a narrowNetwork.
const narrowPacket = 1400

// narrowConn delivers nothing after a lost packet, like TCP.
type narrowConn struct {
	net.Conn
	narrow *atomic.Bool
	stuck  atomic.Bool
}

func (c *narrowConn) Write(b []byte) (int, error) {
	if c.stuck.Load() || c.narrow.Load() && len(b) > narrowPacket {
		c.stuck.Store(true)
		return len(b), nil
	}
	return c.Conn.Write(b)
}

// TestLeaderThatCannotSendEntries checks that keepalives do not keep a leader in office whose large packets get lost.
func TestLeaderThatCannotSendEntries(t *testing.T) {
	t.Parallel()
	onlySimulated(t, func(t *testing.T, _ *simulation) {
		var narrow [4]atomic.Bool
		g := startGroup(t, 3, func(c *Config) { c.Network = narrowNetwork{c.Network, &narrow[c.Number]} })
		leader := g.leader()
		other := g.nodes[leader%3+1]
		lost := other.raft.Leader().Changed()
		narrow[leader].Store(true)
		set := make(chan error, 1)
		go func() { set <- other.Set(patient(t), []byte("k"), bytes.Repeat([]byte("x"), 2*narrowPacket)) }()
		select {
		case <-lost:
		case <-time.After(30 * time.Second):
			t.Error("the followers keep a leader that cannot commit")
		}
		narrow[leader].Store(false) // the same member may win again, since it has the longest log
		if err := <-set; err != nil {
			t.Error(describe(err))
		}
	})
}

// TestLargeWritesAreSentOnce fills the windows of all members, on networks that need longer for this than a call waits
// before it suspects a loss.
func TestLargeWritesAreSentOnce(t *testing.T) {
	need.Time(t)
	t.Parallel()
	for name, tc := range map[string]struct{ members, mbits, count uint64 }{
		"five members at 100 Mbit": {5, 100, 20},
		"three members at 10 Mbit": {3, 10, 12},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			onlySimulated(t, func(t *testing.T, s *simulation) {
				g := startGroup(t, int(tc.members), nil)
				s.Shape(200*time.Microsecond, int(tc.mbits)*1_000_000/8)
				leader, kept := g.leader(), g.keepsLeader()
				value := bytes.Repeat([]byte("x"), int(DefaultMaxValueSize))
				var wg sync.WaitGroup
				for i := range tc.count {
					wg.Go(func() {
						if err := g.nodes[i%tc.members+1].Set(patient(t), fmt.Append(nil, i), value); err != nil {
							t.Error(describe(err))
						}
					})
				}
				wg.Wait()
				mustSet(t, g.nodes[leader], "last", "v") // waits for all copies
				kept()
				if mib, needed := sent(g.nodes[leader])>>20, tc.count*(tc.members-1); mib > needed {
					t.Errorf("the leader has sent %d MiB instead of %d", mib, needed)
				}
			})
		})
	}
}

// TestLostLargeWrite checks that a large command is proposed again if the leader does not receive it.
func TestLostLargeWrite(t *testing.T) {
	t.Parallel()
	onlySimulated(t, func(t *testing.T, _ *simulation) {
		var lose atomic.Int64
		g := startGroup(t, 3, func(c *Config) {
			c.test.raft.Receive = func(m *pb.Message) bool { return m.Type != pb.Propose || lose.Add(-1) < 0 }
		})
		n, kept := g.nodes[g.leader()%3+1], g.keepsLeader()
		lose.Store(2)
		if err := n.Set(within(t, 5*time.Second), []byte("k"), bytes.Repeat([]byte("x"), 2*smallCommand)); err != nil {
			t.Error(describe(err))
		}
		kept()
	})
}

// TestTimeoutBehindLargeWrites checks that a set which times out behind others names them as the cause.
func TestTimeoutBehindLargeWrites(t *testing.T) {
	t.Parallel()
	onlySimulated(t, func(t *testing.T, s *simulation) {
		g := startGroup(t, 3, func(c *Config) { c.MaxValueSize = windowBytes })
		s.slowNetwork()
		n, value := g.nodes[g.leader()], bytes.Repeat([]byte("x"), windowBytes)
		wantCode(t, n.Set(within(t, 50*time.Millisecond), []byte("first"), value), CodeOutcomeUnknown)
		err := wantCode(t, n.Set(within(t, 50*time.Millisecond), []byte("second"), value), CodeUnavailable)
		if !strings.Contains(err.Hint, "large sets") {
			t.Error(describe(err))
		}
	})
}

// TestAbandonedLargeWrites lets a client of each member give up on large values for half a minute, at 10 Mbit/s. No more
// than the windows may remain on their way.
func TestAbandonedLargeWrites(t *testing.T) {
	need.Time(t)
	t.Parallel()
	onlySimulated(t, func(t *testing.T, s *simulation) {
		g := startGroup(t, 3, nil)
		s.Shape(200*time.Microsecond, 10_000_000/8)
		leader, kept := g.leader(), g.keepsLeader()
		value := bytes.Repeat([]byte("x"), int(DefaultMaxValueSize))
		var wg sync.WaitGroup
		for _, n := range g.nodes {
			wg.Go(func() {
				for range 30 {
					_ = n.Set(within(t, time.Second), []byte("k"), value)
				}
			})
		}
		wg.Wait()
		// The leader needs 20 s for the full windows of three members.
		if err := g.nodes[leader].Set(within(t, 25*time.Second), []byte("small"), []byte("v")); err != nil {
			t.Error(describe(err))
		}
		kept()
	})
}

// TestSnapshotsInARow lets a follower catch up by snapshots that are out of date when they arrive. The library then
// starts a second transfer while one is running, and the two must not abort each other forever.
func TestSnapshotsInARow(t *testing.T) {
	need.Time(t)
	t.Parallel()
	onlySimulated(t, func(t *testing.T, s *simulation) {
		g := startGroup(t, 3, func(c *Config) { c.SnapshotEntries, c.CompactionOverhead = 10, 2 })
		leader := g.nodes[g.leader()]
		follower := g.leader()%3 + 1
		g.stop(follower)
		for i := range 24 {
			mustSet(t, leader, fmt.Sprint(i), strings.Repeat("x", int(DefaultMaxValueSize)))
		}
		s.slowNetwork()
		stop := g.smallSets()
		n := g.start(follower)
		time.Sleep(8 * time.Second)
		stop()
		time.Sleep(10 * time.Second)
		if got, want := n.Status().AppliedIndex, leader.Status().AppliedIndex; got != want {
			t.Errorf("the follower has applied %d of %d entries, after the leader has sent %d MiB", got, want, sent(leader)>>20)
		}
	})
}
