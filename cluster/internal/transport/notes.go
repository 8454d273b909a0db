package transport

// Notes handles notes: small messages between members that do not belong to Raft. A note arrives at most once. The
// methods are called from many goroutines and must not block.
type Notes interface {
	// Receive handles a note. from is the ID of the sender's data directory. note is valid only during the call.
	Receive(from uint64, note []byte)
}

// MaxNote is the maximum size of a note in bytes.
const MaxNote = 512

// queuedNotes is the number of notes that can be queued for sending on an express link. Notes have their own queue, so
// that they cannot displace Raft messages.
const queuedNotes = 512

// SendNote queues a note for the process of a data directory, and does not block. It returns false if the note is too
// large, or if the express link is down or busy. The caller must not change note afterwards.
func (t *Transport) SendNote(id uint64, note []byte) bool {
	if len(note) > MaxNote {
		return false
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, l := range t.links {
		if c := l.express.current(); c != nil && c.peer.ID == id {
			select {
			case c.notes <- note:
				return true
			default:
			}
		}
	}
	return false
}

func (c *conn) sendNote(note []byte) error { return c.send(frameNote, bytesPayload(note)) }
