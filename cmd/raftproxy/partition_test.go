package main

import (
	"fmt"
	"io"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/testing/poll"
)

// network forwards the connections between the nodes of a group, and can cut off one node. Its data is then held
// back, and no connection is closed, as if packets were lost. The nodes know each other by addresses on which
// network listens. They listen on another loopback address themselves.
type network struct {
	*testing.T
	isolated atomic.Uint64 // the node that is cut off, or 0

	mu     sync.Mutex
	relays map[string]net.Listener // by the address that the others know
}

// listenAddress returns the address on which a node has to listen.
func (w *network) listenAddress(n *group.Node) string {
	_, port, err := net.SplitHostPort(n.Raft)
	if err != nil {
		w.Fatal(err)
	}
	address := net.JoinHostPort("127.0.0.2", port)
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.relays[n.Raft] != nil {
		return address
	}
	l, err := net.Listen("tcp", n.Raft)
	if err != nil {
		w.Fatal(err)
	}
	w.Cleanup(func() { _ = l.Close() })
	w.relays[n.Raft] = l
	go func() {
		for {
			c, err := l.Accept()
			if err != nil {
				return
			}
			go w.forward(c, address, n.ID)
		}
	}()
	return address
}

// callerOffset is the offset of the last byte of the caller's number in the data that begins a connection, after 12
// bytes of preamble, 9 bytes of frame header, and 7 bytes of the number. This byte is enough here.
const callerOffset = 12 + 9 + 7

func (w *network) forward(caller net.Conn, to string, number uint64) {
	defer func() { _ = caller.Close() }()
	begin := make([]byte, callerOffset+1)
	if _, err := io.ReadFull(caller, begin); err != nil {
		return
	}
	from := uint64(begin[callerOffset])
	node, err := net.Dial("tcp", to)
	if err != nil {
		return
	}
	defer func() { _ = node.Close() }()
	relay := func(to, from net.Conn, b []byte, ends ...uint64) {
		defer func() { _, _ = to.Close(), from.Close() }()
		for rest := make([]byte, 64<<10); ; {
			for alone := w.isolated.Load(); alone != 0 && (alone == ends[0] || alone == ends[1]); alone = w.isolated.Load() {
				time.Sleep(time.Millisecond)
			}
			if _, err := to.Write(b); err != nil {
				return
			}
			n, err := from.Read(rest)
			if err != nil {
				return
			}
			b = rest[:n]
		}
	}
	go relay(caller, node, nil, from, number)
	relay(node, caller, begin, from, number)
}

// newGroupOnNetwork starts a group of three nodes that can be cut off.
func newGroupOnNetwork(t *testing.T) (*group.Group, *network) {
	t.Helper()
	w := &network{T: t, relays: make(map[string]net.Listener)}
	return newGroup(t, group.Options{Nodes: 3, Plain: true, Args: func(n *group.Node) []string {
		return []string{"--raft-listen", w.listenAddress(n)}
	}}), w
}

// TestPartition cuts off the leader. The others must continue. The former leader must report that its table accepts
// no sets, while its clients can use PostgreSQL and read the old table. After the partition, everything must work as
// before.
func TestPartition(t *testing.T) {
	t.Parallel()
	g, w := newGroupOnNetwork(t)
	former, other := leaderAndOther(t, g)
	mustPsql(t, former.URL(), "select raftable('k', 'before')")
	w.isolated.Store(former.ID)
	setSoon(t, other, "meanwhile")
	wantAtFault(t, former, "leader")
	if out := mustPsql(t, former.URL(), "select raftable('k')"); out != "before" {
		t.Errorf("a local get finds %q", out)
	}

	w.isolated.Store(0)
	begin := time.Now()
	poll.For(t, "the former leader is ready", func() error {
		if status, body := httpGet(t, former, "/readyz"); status != 200 {
			return fmt.Errorf("%s", body)
		}
		return nil
	})
	mustPsql(t, former.URL(), "select raftable('k', 'after')")
	t.Logf("a set through the former leader: %v after the end of the partition", time.Since(begin))
	wantSameTable(t, g)
}
