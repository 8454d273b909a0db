package transport

import (
	"cmp"
	"time"
)

// Payload is the content of a frame. MarshalTo writes it to a slice of Size bytes and returns the number
// of bytes written.
type Payload struct {
	Size      int
	MarshalTo func([]byte) (int, error)
}

func bytesPayload(data []byte) Payload {
	return Payload{len(data), func(b []byte) (int, error) { return copy(b, data), nil }}
}

// Send sends a batch to the process of a data directory. messages is the number of messages in the batch.
// Messages that cannot be sent are dropped, which Raft tolerates.
func (t *Transport) Send(id uint64, batch Payload, messages int) {
	// The connection may be dead without this process knowing it, so a batch that fails is sent once more, on the next
	// connection. The other side may then receive the batch twice, but Raft tolerates duplicates as well as losses.
	for range 2 {
		to := t.linkTo(id)
		if to == nil {
			break
		}
		to.usedBySend.Store(true)
		if to.sendMessages(batch, messages) == nil {
			return
		}
		to.close()
	}
	t.countLost(id, messages)
}

// SendUrgent sends a batch with one small message on the express link, so it may overtake earlier messages. SendUrgent
// does not block. It drops the batch if the link is down or busy.
func (t *Transport) SendUrgent(id uint64, batch Payload) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, l := range t.links {
		if c := l.express.current(); c != nil && c.peer.ID == id {
			select {
			case l.express.urgent <- batch:
			default:
			}
			return
		}
	}
}

// UpSince returns the time since which the connection that Send uses for a data directory has been delivering data. It
// returns false if there is none.
func (t *Transport) UpSince(id uint64) (time.Time, bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if c := t.connTo(id); c != nil {
		return c.since, true
	}
	return time.Time{}, false
}

// linkWait is how long a message waits for a link to be reestablished.
const linkWait = 100 * time.Millisecond

// linkTo is like connTo, but waits up to linkWait if the link is down.
func (t *Transport) linkTo(id uint64) *conn {
	var timer *time.Timer
	for {
		t.mu.Lock()
		c := t.connTo(id)
		changed := t.changed
		t.mu.Unlock()
		if c != nil {
			return c
		}

		if timer == nil {
			timer = time.NewTimer(linkWait)
			defer timer.Stop()
		}
		select {
		case <-changed:
		case <-timer.C:
			return nil
		case <-t.ctx.Done():
			return nil
		}
	}
}

// connTo returns the connection that carries Raft messages to the process with the given data directory ID. That is the
// main link's connection, or the express link's connection while the main link is down. connTo returns nil if both
// links are down. The caller must hold mu.
func (t *Transport) connTo(id uint64) *conn {
	for _, l := range t.links {
		if c := cmp.Or(l.current(), l.express.current()); c != nil && c.peer.ID == id {
			return c
		}
	}
	return nil
}
