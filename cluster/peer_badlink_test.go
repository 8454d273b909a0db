package cluster

import (
	"bytes"
	"context"
	"fmt"
	"net"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/raftproxy/raftproxy/cluster/internal/transport"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/simnet"
)

// These tests check that one bad link does not stop the group, and that a slow link only slows it down.

// resumeLimit is the time within which writes must resume after a connection has failed.
const resumeLimit = 5 * time.Second

// wantWrites checks that a set through each of the nodes succeeds within resumeLimit.
func wantWrites(t *testing.T, nodes ...*Node) {
	t.Helper()
	ctx, began := within(t, resumeLimit), time.Now()
	errs := make(chan error)
	for _, n := range nodes {
		go func() { errs <- n.Set(ctx, []byte("k"), []byte("v")) }()
	}

	for range nodes {
		if err := <-errs; err != nil {
			t.Errorf("a set failed after %v: %s", time.Since(began), describe(err))
		}
	}
	t.Logf("writes resumed after %v", time.Since(began))
}

// dialed returns the two connections that one member has dialed to another (the main and the express link), in any
// order.
func (s *simulation) dialed(from, to uint64) []simnet.Connection {
	return slices.DeleteFunc(s.Host(fmt.Sprint(from)).Connections(), func(c simnet.Connection) bool {
		return c.From != fmt.Sprint(from) || c.To != fmt.Sprint(to)
	})
}

var connectionFaults = map[string]func(simnet.Connection){
	"reset":   simnet.Connection.Reset,
	"stalled": simnet.Connection.Stall,
}

// TestOneConnectionFails breaks each connection of a group in turn. Writes through all members must resume.
func TestOneConnectionFails(t *testing.T) {
	t.Parallel()
	for name, fail := range connectionFaults {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			onlySimulated(t, func(t *testing.T, s *simulation) {
				g := startGroup(t, 3, nil)
				s.distances(func(_, _ uint64) time.Duration { return 80 * time.Millisecond })

				for from := uint64(1); from <= 3; from++ {
					for _, to := range g.followersOf(from) {
						pair := s.dialed(from, to.cfg.Number)
						if len(pair) != 2 {
							t.Fatalf("member %d has %d connections to member %d, want 2", from, len(pair), to.cfg.Number)
						}
						for _, c := range pair {
							fail(c)
							wantWrites(t, g.nodes[1], g.nodes[2], g.nodes[3])
							// Wait until even a failed express link (the second connection, for small messages) has
							// been noticed and replaced.
							time.Sleep(7 * time.Second)
						}
					}
				}
			})
		})
	}
}

// TestLeaderLosesConnections permanently breaks one of the two links between the leader and each follower, in one
// direction. Writes through the followers must resume.
func TestLeaderLosesConnections(t *testing.T) {
	t.Parallel()
	for name, fail := range connectionFaults {
		for _, direction := range []string{"from", "to"} {
			for links := range 4 {
				t.Run(fmt.Sprintf("%s, %s the leader, links %02b", name, direction, links), func(t *testing.T) {
					t.Parallel()
					onlySimulated(t, func(t *testing.T, s *simulation) {
						g := startGroup(t, 3, nil)
						leader := g.leader()
						s.DropNew(func(from, to string) bool { return from == fmt.Sprint(leader) || to == fmt.Sprint(leader) })

						for i, n := range g.followersOf(leader) {
							pair := s.dialed(leader, n.cfg.Number)
							if direction == "to" {
								pair = s.dialed(n.cfg.Number, leader)
							}
							fail(pair[links>>i&1])
						}
						wantWrites(t, g.followersOf(leader)...)
					})
				})
			}
		}
	}
}

// TestLeaderThatCannotSendEntries drops the leader's large packets, as a wrong MTU does. The leader can reconnect to
// its followers, but each connection stalls as soon as it carries a large log entry. Writes through the followers must
// resume.
func TestLeaderThatCannotSendEntries(t *testing.T) {
	t.Parallel()
	for _, size := range []int{3000, int(DefaultMaxValueSize)} {
		t.Run(fmt.Sprint(size), func(t *testing.T) {
			t.Parallel()
			onlySimulated(t, func(t *testing.T, s *simulation) {
				g := startGroup(t, 3, nil)
				leader := g.leader()
				s.Host(fmt.Sprint(leader)).LoseAbove(1400)

				wantCode(t, g.nodes[leader].Set(within(t, DefaultRTT), []byte("large"), bytes.Repeat([]byte("x"), size)),
					CodeOutcomeUnknown)
				wantWrites(t, g.followersOf(leader)...)
			})
		})
	}
}

// resetNetwork resets a connection instead of sending a large packet while active is set, like some firewalls.
type resetNetwork struct {
	transport.Network
	active *atomic.Bool
}

func (n resetNetwork) Dial(ctx context.Context, address string) (net.Conn, error) {
	c, err := n.Network.Dial(ctx, address)
	return resetConn{c, n.active}, err
}

type resetConn struct {
	net.Conn
	active *atomic.Bool
}

func (c resetConn) Write(b []byte) (int, error) {
	if c.active.Load() && len(b) > 1400 {
		_ = c.Close()
		return 0, syscall.ECONNRESET
	}
	return c.Conn.Write(b)
}

// TestLeaderWithoutProgress resets each of the leader's connections when it carries a large entry. The leader
// reconnects at once, so its heartbeats arrive and no connection times out, but it cannot commit. It must resign, so
// that writes through the followers resume.
func TestLeaderWithoutProgress(t *testing.T) {
	t.Parallel()
	onlySimulated(t, func(t *testing.T, _ *simulation) {
		var active [4]atomic.Bool
		g := startGroup(t, 3, func(c *Config) { c.Network = resetNetwork{c.Network, &active[c.Number]} })
		leader := g.leader()
		active[leader].Store(true)

		wantCode(t, g.nodes[leader].Set(within(t, DefaultRTT), []byte("large"), bytes.Repeat([]byte("x"), 3000)),
			CodeOutcomeUnknown)
		wantWrites(t, g.followersOf(leader)...)
	})
}

// TestCatchUpOnSlowLink starts a member that has missed many writes. Catching up must take little longer than
// transferring those writes over its link.
func TestCatchUpOnSlowLink(t *testing.T) {
	t.Parallel()
	need.CI(t)
	for name, tc := range map[string]struct {
		link       simnet.Link
		keys, size int
		change     func(*Config)
	}{
		"entries":       {link: simnet.Link{Delay: 15 * time.Millisecond, Rate: 187_000}, keys: 30, size: 100_000},
		"large entries": {link: simnet.Link{Delay: 100 * time.Millisecond, Rate: 60_000}, keys: 2, size: 1 << 20},
		"a small buffer": {
			link: simnet.Link{Delay: 100 * time.Millisecond, Rate: 187_000, Buffer: 80_000},
			keys: 30,
			size: 100_000,
		},
		"a short queue": {
			link:   simnet.Link{Delay: 100 * time.Millisecond, Rate: 1_000_000},
			keys:   400,
			size:   100_000,
			change: func(c *Config) { c.Memory = 256 << 20 },
		},
		"with a snapshot": {
			link:   simnet.Link{Delay: 100 * time.Millisecond, Rate: 187_000},
			keys:   500,
			size:   10_000,
			change: func(c *Config) { c.SnapshotEntries, c.CompactionOverhead = 500, 2 },
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			onlySimulated(t, func(t *testing.T, s *simulation) {
				g := startGroup(t, 3, tc.change)
				// Member 1 must lead. The members take their snapshots at different log entries, and the other members
				// would take theirs before the last keys are set.
				g.chooseLeader(1, 1)
				leader := g.nodes[g.leader()]
				late := nextMember(leader.cfg.Number)
				g.stop(late)

				for i := range tc.keys {
					mustSet(t, leader, fmt.Sprint(i), strings.Repeat("x", tc.size))
				}

				s.SetLinks(func(from, to string) simnet.Link {
					if from == fmt.Sprint(late) || to == fmt.Sprint(late) {
						return tc.link
					}
					return simnet.Link{}
				})

				kept := g.keepsLeader()
				stop := g.smallSets()
				needed := time.Duration(tc.keys*tc.size) * time.Second / time.Duration(tc.link.Rate)
				began := time.Now()
				n := g.start(late)
				for n.Ready() != nil && time.Since(began) < 2*needed {
					time.Sleep(100 * time.Millisecond)
				}

				if took := time.Since(began); took > needed*3/2 {
					t.Errorf("after %v, the member reports %v; the link needs %v", took, n.Ready(), needed)
				}
				t.Logf("caught up in %v; the link needs %v", time.Since(began), needed)
				stop()
				kept()
			})
		})
	}
}

// TestMajorityOnSlowLinks checks that there is no election while an entry needs a long time to reach the followers.
func TestMajorityOnSlowLinks(t *testing.T) {
	t.Parallel()
	onlySimulated(t, func(t *testing.T, s *simulation) {
		g := startGroup(t, 3, nil)
		s.SetLinks(func(_, _ string) simnet.Link { return simnet.Link{Delay: 50 * time.Millisecond, Rate: 60_000} })
		leader := g.nodes[g.leader()]
		kept := g.keepsLeader()
		if err := leader.Set(patient(t), []byte("k"), bytes.Repeat([]byte("x"), 1<<20)); err != nil {
			t.Error(describe(err))
		}
		kept()
	})
}

// TestBothLinksStall stalls all connections of a follower, as when a firewall forgets them. The follower has two
// connections to the leader: the main link, and the express link for small messages. When it notices that the main link
// is dead, its large proposal moves to the express link, whose failure takes longer to notice. The write must still
// succeed.
func TestBothLinksStall(t *testing.T) {
	t.Parallel()
	for age := range 4 { // seconds before the stall, to vary the age of the express link's last response
		t.Run(fmt.Sprint(age), func(t *testing.T) {
			t.Parallel()
			onlySimulated(t, func(t *testing.T, s *simulation) {
				g := startGroup(t, 3, nil)
				n := g.followersOf(g.leader())[0]
				time.Sleep(time.Duration(age) * time.Second)

				for _, c := range s.Host(fmt.Sprint(n.cfg.Number)).Connections() {
					c.Stall()
				}
				if err := n.Set(within(t, resumeLimit), []byte("k"), bytes.Repeat([]byte("x"), 200_000)); err != nil {
					t.Error(describe(err))
				}
			})
		})
	}
}
