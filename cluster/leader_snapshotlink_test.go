package cluster

import (
	"context"
	"fmt"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	pb "github.com/lni/dragonboat/v4/raftpb"

	"github.com/raftproxy/raftproxy/cluster/internal/transport"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/simnet"
)

// These tests check when a leader resigns while its majority depends on a follower that needs a snapshot.

// lagging is a group of three in which one follower needs a snapshot. That follower ignores all messages at first.
type lagging struct {
	*group
	first, behind, other uint64 // the leader and its two followers
	// By member number: whether the member ignores Raft's messages, although its connections work.
	deaf [4]atomic.Bool
	// By member number: whether the connections that the member dials from now on are closed after 3 MiB.
	breaking      [4]atomic.Bool
	slow          atomic.Bool // members stall at intervals while they receive data; see pausingNetwork
	slowHandshake atomic.Bool // members pause before they answer a new connection
}

// startLagging starts the group, and sets 20 values of the given size.
func startLagging(t *testing.T, size int) *lagging {
	l := new(lagging)
	l.group = startGroup(t, 3, func(c *Config) {
		c.SnapshotEntries, c.CompactionOverhead = 10, 2
		c.Network = breakingNetwork{pausingNetwork{c.Network, &l.slow, &l.slowHandshake}, &l.breaking[c.Number]}
		c.test.raft.Receive = func(*pb.Message) bool { return !l.deaf[c.Number].Load() }
	})

	l.first = l.leader()
	l.behind, l.other = otherMembers(l.first)
	l.deaf[l.behind].Store(true)
	for i := range 20 {
		mustSet(t, l.nodes[l.first], fmt.Sprint(i), strings.Repeat("x", size))
	}

	// Let the leader apply all values before it takes the snapshot, so that the snapshot contains them.
	time.Sleep(time.Second)
	l.nodes[l.first].beginSnapshot()
	time.Sleep(time.Second) // wait until the log is compacted
	return l
}

// sendSnapshot returns after the leader has begun to send the snapshot.
func (l *lagging) sendSnapshot() {
	l.deaf[l.behind].Store(false)
	time.Sleep(time.Second)
}

// timeToWrite returns the time until a set through a member succeeds.
func (l *lagging) timeToWrite(id uint64) time.Duration {
	begin := time.Now()
	poll(l.t, "a set succeeds", func() error { return l.nodes[id].Set(within(l.t, time.Second), []byte("k"), nil) })
	return time.Since(begin)
}

// TestLeaderThatCannotSendSnapshot checks that a leader resigns if it can send neither the snapshot nor entries, even
// though the follower that needs the snapshot still responds.
func TestLeaderThatCannotSendSnapshot(t *testing.T) {
	need.CIWithRace(t)
	t.Parallel()
	t.Run("large packets are lost", func(t *testing.T) {
		onlySimulated(t, func(t *testing.T, s *simulation) {
			l := startLagging(t, 5000)
			s.Host(fmt.Sprint(l.first)).LoseAbove(4000)
			l.sendSnapshot()
			wantCode(t, l.nodes[l.first].Set(within(t, DefaultRTT), []byte("large"), []byte(strings.Repeat("x", 5000))),
				CodeOutcomeUnknown)
			wantWrites(t, l.nodes[l.other])
		})
	})

	t.Run("new connections fail", func(t *testing.T) {
		onlySimulated(t, func(t *testing.T, s *simulation) {
			l := startLagging(t, 5000)
			s.DropNew(func(from, _ string) bool { return from == fmt.Sprint(l.first) })
			l.sendSnapshot()
			for _, c := range s.dialed(l.first, l.other) {
				c.Reset()
			}
			if took := l.timeToWrite(l.other); took > resumeLimit {
				t.Errorf("writes resumed after %v, want at most %v", took, resumeLimit)
			}
		})
	})

	t.Run("the transfer stalls later", func(t *testing.T) {
		onlySimulated(t, func(t *testing.T, s *simulation) {
			l := startLagging(t, 500_000)
			s.SetLinks(func(string, string) simnet.Link { return simnet.Link{Rate: 2_000_000} })
			l.sendSnapshot()
			s.Host(fmt.Sprint(l.first)).LoseAbove(4000)
			s.Cut(func(from, to string) bool { return from == fmt.Sprint(l.first) && to == fmt.Sprint(l.other) })
			s.SetLinks(func(string, string) simnet.Link { return simnet.Link{} })

			// Writes can resume only after the stalled snapshot transfer has timed out (streamTimeout). Dragonboat then
			// waits for ten Raft ticks and a random backoff before it retries (retryDelay).
			const streamTimeout, retryDelay = 10 * time.Second, 2 * time.Second
			if took, limit := l.timeToWrite(l.other), streamTimeout+retryDelay+resumeLimit; took > limit {
				t.Errorf("writes resumed after %v, want at most %v", took, limit)
			} else if took < streamTimeout {
				t.Errorf("writes resumed after %v, so the transfer has not stalled", took)
			}
		})
	})

	t.Run("each transfer breaks", func(t *testing.T) {
		onlySimulated(t, func(t *testing.T, s *simulation) {
			l := startLagging(t, 500_000)
			l.breaking[l.first].Store(true)
			l.sendSnapshot()
			s.Cut(func(from, to string) bool { return from == fmt.Sprint(l.first) && to == fmt.Sprint(l.other) })
			if took := l.timeToWrite(l.other); took > resumeLimit {
				t.Errorf("writes resumed after %v, want at most %v", took, resumeLimit)
			}
		})
	})
}

// TestSlowSnapshotKeepsLeader checks that a long pause in a snapshot transfer causes no election, even while the other
// follower is silent.
func TestSlowSnapshotKeepsLeader(t *testing.T) {
	need.CIWithRace(t)
	t.Parallel()
	for _, restart := range []bool{false, true} {
		t.Run(fmt.Sprint("restart=", restart), func(t *testing.T) {
			onlySimulated(t, func(t *testing.T, _ *simulation) {
				l := startLagging(t, 500_000)
				term := l.nodes[l.first].raft.Leader().Term

				l.slow.Store(true)
				if restart {
					l.stop(l.behind)
					l.deaf[l.behind].Store(false)
					l.start(l.behind)
				}

				l.sendSnapshot()
				l.deaf[l.other].Store(true)
				if took := l.timeToWrite(l.first); took < 4*time.Second {
					t.Errorf("the snapshot arrived within %v, so it has not paused", took)
				}
				if now := l.nodes[l.behind].raft.Leader().Term; now != term {
					t.Errorf("the term is %d, want %d", now, term)
				}
			})
		})
	}
}

// TestSlowHandshakeKeepsLeader sends a snapshot over a connection whose handshake is slow. A leader resigns if it makes
// no progress for 2 s. The handshake and the first chunk each take less than that, but together they take longer. The
// leader must not count the handshake, and so must stay.
func TestSlowHandshakeKeepsLeader(t *testing.T) {
	need.CIWithRace(t)
	t.Parallel()
	onlySimulated(t, func(t *testing.T, s *simulation) {
		l := startLagging(t, 100_000)
		term := l.nodes[l.first].raft.Leader().Term
		s.SetLinks(func(string, string) simnet.Link { return simnet.Link{Delay: 100 * time.Millisecond, Rate: 1_000_000} })
		l.slowHandshake.Store(true)
		l.deaf[l.other].Store(true)
		l.sendSnapshot()
		l.timeToWrite(l.first)
		if now := l.nodes[l.behind].raft.Leader().Term; now != term {
			t.Errorf("the term is %d, want %d", now, term)
		}
	})
}

// pausingNetwork makes a receiver pause for 6 s after each 3 MiB on a connection while active is set, as with a slow
// disk. While handshake is set, it also pauses for 1.5 s before it accepts a connection.
type pausingNetwork struct {
	transport.Network
	active, handshake *atomic.Bool
}

func (n pausingNetwork) Listen(address string) (net.Listener, error) {
	l, err := n.Network.Listen(address)
	return pausingListener{l, n.active, n.handshake}, err
}

type pausingListener struct {
	net.Listener
	active, handshake *atomic.Bool
}

func (l pausingListener) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	if l.handshake.Load() {
		time.Sleep(1500 * time.Millisecond)
	}
	return &pausingConn{Conn: c, active: l.active}, nil
}

type pausingConn struct {
	net.Conn
	active *atomic.Bool
	read   int // bytes since the last pause
}

func (c *pausingConn) Read(b []byte) (int, error) {
	if c.read >= 3<<20 {
		c.read = 0
		time.Sleep(6 * time.Second)
	}
	n, err := c.Conn.Read(b)
	if c.active.Load() {
		c.read += n
	}
	return n, err
}

// breakingNetwork closes each connection after it has sent 3 MiB, if the connection was dialed while active was set.
type breakingNetwork struct {
	transport.Network
	active *atomic.Bool
}

func (n breakingNetwork) Dial(ctx context.Context, address string) (net.Conn, error) {
	c, err := n.Network.Dial(ctx, address)
	if err != nil || !n.active.Load() {
		return c, err
	}
	return &breakingConn{Conn: c}, nil
}

type breakingConn struct {
	net.Conn
	written int
}

func (c *breakingConn) Write(b []byte) (int, error) {
	c.written += len(b)
	if c.written > 3<<20 {
		// Wait before closing, so that the sender still gets the receiver's acknowledgments of the earlier data.
		time.Sleep(300 * time.Millisecond)
		_ = c.Close()
	}
	return c.Conn.Write(b)
}
