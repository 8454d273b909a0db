package transport

import (
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// Traffic counts the data sent to and received from a member since this process started.
type Traffic struct {
	Sent, Received                 uint64        // bytes on all connections, including TLS, but not TCP's headers
	SentMessages, ReceivedMessages uint64        // Raft messages
	LostMessages                   uint64        // Raft messages that could not be sent
	RoundTrip                      time.Duration // round-trip time of the last answered status message
}

// traffic holds the live counters from which a Traffic value is built.
type traffic struct {
	sent, received                 atomic.Uint64
	sentMessages, receivedMessages atomic.Uint64
	lostMessages                   atomic.Uint64

	mu         sync.Mutex
	roundTrips []time.Duration // round-trip times of the last status messages, oldest first
}

// roundTripsKept is the number of round-trip times from which Distance is derived.
const roundTripsKept = 8

func (a *traffic) addRoundTrip(took time.Duration) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.roundTrips = append(a.roundTrips[max(0, len(a.roundTrips)+1-roundTripsKept):], took)
}

// roundTrip returns the latest round-trip time and the shortest of the recent ones. Both are 0 if no round trip has
// been measured.
func (a *traffic) roundTrip() (last, shortest time.Duration) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if len(a.roundTrips) == 0 {
		return 0, 0
	}
	return a.roundTrips[len(a.roundTrips)-1], slices.Min(a.roundTrips)
}

// meter counts the bytes sent and received on a connection.
type meter struct {
	net.Conn
	traffic *traffic
}

func (m *meter) Read(b []byte) (int, error) {
	n, err := m.Conn.Read(b)
	m.traffic.received.Add(uint64(n))
	return n, err
}

func (m *meter) Write(b []byte) (int, error) {
	n, err := m.Conn.Write(b)
	m.traffic.sent.Add(uint64(n))
	return n, err
}

// assign switches the meter to the given counters, and adds the bytes counted so far to those counters. It is called
// once the member at the other end of the connection is known.
func (m *meter) assign(to *traffic) {
	to.sent.Add(m.traffic.sent.Load())
	to.received.Add(m.traffic.received.Load())
	m.traffic = to
}

// trafficWith returns the counters of a member.
func (t *Transport) trafficWith(number uint64) *traffic {
	counters, _ := t.traffic.LoadOrStore(number, new(traffic))
	return counters.(*traffic)
}

// Traffic returns the current counts of a member.
func (t *Transport) Traffic(number uint64) Traffic {
	a := t.trafficWith(number)
	roundTrip, _ := a.roundTrip()
	return Traffic{
		Sent: a.sent.Load(), Received: a.received.Load(),
		SentMessages: a.sentMessages.Load(), ReceivedMessages: a.receivedMessages.Load(), LostMessages: a.lostMessages.Load(),
		RoundTrip: roundTrip,
	}
}

// Distance returns the shortest recent round-trip time to the process of a data directory. That excludes the time which
// status messages spend in queues. Distance returns false if the link is down.
func (t *Transport) Distance(id uint64) (time.Duration, bool) {
	t.mu.Lock()
	c := t.connTo(id)
	t.mu.Unlock()
	if c == nil {
		return 0, false
	}
	_, shortest := c.traffic.roundTrip()
	return shortest, true
}

// countLost counts messages that could not be sent to the process with the given data directory ID.
func (t *Transport) countLost(id uint64, messages int) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for number, l := range t.links {
		if l.isFor(id) {
			t.trafficWith(number).lostMessages.Add(uint64(messages))
		}
	}
}
