package simnet

import (
	"slices"
	"time"
)

// Connection lets a test break one connection.
type Connection struct {
	From, To    string // the host that dialed, and the host that accepted
	there, back *pipe
}

// Connections returns the connections that the host has dialed or accepted, in the order of dialing. It omits those
// that were reset, or closed at either end.
func (h Host) Connections() []Connection {
	h.net.mu.Lock()
	defer h.net.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(h.net.open), func(c Connection) bool {
		return c.From != h.name && c.To != h.name
	})
}

// forget removes the connection that p belongs to from the open connections. The caller holds mu.
func (n *Network) forget(p *pipe) {
	n.open = slices.DeleteFunc(n.open, func(c Connection) bool { return c.there == p || c.back == p })
}

// Reset discards the data in transit. Reads and writes at both ends fail at once with ECONNRESET.
func (c Connection) Reset() {
	n := c.there.net
	n.mu.Lock()
	defer n.mu.Unlock()
	n.forget(c.there)
	for _, p := range []*pipe{c.there, c.back} {
		p.reset = true
		p.resetAt = time.Now()
		p.wake()
	}
}

// Stall silently stops the connection in both directions, forever. Neither end notices if the other one closes it.
// Writes block when 80 kB are unread.
func (c Connection) Stall() {
	n := c.there.net
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, p := range []*pipe{c.there, c.back} {
		p.stalled = true
		p.queue = nil
	}
}

// LoseAbove simulates a path that loses large packets. From the host's first write of more than size bytes, a
// connection delivers no more data of the host, and writes block when 80 kB are unread. The other direction still
// works. LoseAbove(0) ends the fault, but stalled connections do not recover.
func (h Host) LoseAbove(size int) {
	h.net.mu.Lock()
	defer h.net.mu.Unlock()
	h.net.largest[h.name] = size
}

// RefuseNew makes Dial fail with ECONNREFUSED between the hosts for which refuse returns true. Open connections still
// work. RefuseNew(nil) ends the fault.
func (n *Network) RefuseNew(refuse func(from, to string) bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.refuseNew = refuse
}

// DropNew is like RefuseNew, but Dial gets no answer and waits until its context ends.
func (n *Network) DropNew(drop func(from, to string) bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.dropNew = drop
}
