package cluster

import (
	"bytes"
	"context"
	"encoding/binary"
	"encoding/json"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"github.com/raftproxy/raftproxy/cluster/transport"
)

// Canceler cancels the statements of this node's clients. A key identifies a client, and is secret. The methods are
// called concurrently.
type Canceler interface {
	// HasCancelKey reports whether a client has the key. It must not block, or keep key.
	HasCancelKey(key []byte) bool
	// Cancel cancels the statement of the client with the key. It returns when that has taken effect or ctx ends.
	Cancel(ctx context.Context, key []byte)
}

// RelayCancel passes a cancel request to the other member that has the key, and waits until the request has taken
// effect there. It needs no leader, and does not use the log.
//
// If the result is false, no member executes the request, now or later: none has claimed the key in time, or there are
// too many requests. If it is true, the caller must not cancel the statement in another way.
func (n *Node) RelayCancel(ctx context.Context, key []byte) bool { return n.cancels.relay(ctx, key) }

const (
	findLimit    = 500 * time.Millisecond // how long a request waits for a member to claim the key
	claimLimit   = 3 * time.Second        // how long after its claim a member still executes the request
	executeLimit = 5 * time.Second        // time limit for Canceler.Cancel

	// cancelBurst and cancelInterval limit cancel requests, which anyone can send. A node passes on cancelBurst of them
	// at once, and then one per cancelInterval. It executes at most cancelBurst at the same time.
	cancelBurst    = 256
	cancelInterval = 10 * time.Millisecond
)

// cancelRelay passes cancel requests between members, in two steps. It first sends the key to all members. If a member
// claims the key, that member is then told to execute the request. The first step has no effect, so there is no need to
// wait for a member that is slow or dead: it cannot cancel a later statement.
type cancelRelay struct {
	cfg       *Config
	peers     *peers
	closing   <-chan struct{}
	net       atomic.Pointer[transport.Transport] // nil until Listen has returned; notes may arrive before that
	executing chan struct{}                       // has an element for each running call of Cancel

	mu      sync.Mutex
	waiting map[uint64]chan cancelNote // receives the replies, by request
	idleAt  time.Time                  // when a whole burst is allowed again
}

func newCancelRelay(cfg *Config, peers *peers, closing <-chan struct{}) *cancelRelay {
	return &cancelRelay{cfg: cfg, peers: peers, closing: closing, executing: make(chan struct{}, cancelBurst), waiting: make(map[uint64]chan cancelNote)}
}

// Kinds of cancelNote.
const (
	noteFind    = 'F' // asks whether the member has the key
	noteExecute = 'X' // tells the member to execute the request
	noteYes     = 'Y' // reply: the member has the key, or has executed the request
	noteNo      = 'N' // reply: it has not
)

// cancelNote is a message of cancelRelay. It is encoded as kind, request, claimed and key, with numbers in big endian.
type cancelNote struct {
	kind    byte
	request uint64        // random number that the reply repeats
	claimed time.Duration // time of the claim, by the clock of the member with the key
	key     []byte        // empty in replies
	from    uint64        // sender; not encoded
}

const cancelNoteHeader = 1 + 8 + 8

func (m cancelNote) encode() []byte {
	b := binary.BigEndian.AppendUint64([]byte{m.kind}, m.request)
	return append(binary.BigEndian.AppendUint64(b, uint64(m.claimed)), m.key...)
}

// relay implements Node.RelayCancel.
func (r *cancelRelay) relay(ctx context.Context, key []byte) bool {
	if !r.admit() {
		return false
	}
	members := r.peers.members()
	if members == nil {
		return false
	}
	var others []uint64
	for _, m := range members.Members {
		if m.ID != r.peers.id {
			others = append(others, uint64(m.ID))
		}
	}
	claim, _ := r.ask(ctx, findLimit, cancelNote{kind: noteFind, key: key}, others...)
	if claim.kind != noteYes {
		return false
	}
	// Without a reply, the member may have executed the request. It does not do so after this time limit.
	_, refused := r.ask(ctx, claimLimit+executeLimit, cancelNote{kind: noteExecute, claimed: claim.claimed, key: key}, claim.from)
	return !refused
}

// admit reports whether the rate limit allows another request.
func (r *cancelRelay) admit() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	now := time.Now()
	backlog := max(0, r.idleAt.Sub(now)) + cancelInterval
	if backlog > cancelBurst*cancelInterval {
		return false
	}
	r.idleAt = now.Add(backlog)
	return true
}

// ask sends a note to members, and returns the first noteYes that arrives within limit. refused is true if all members
// that may have received the note have replied with noteNo.
func (r *cancelRelay) ask(ctx context.Context, limit time.Duration, m cancelNote, to ...uint64) (yes cancelNote, refused bool) {
	m.request = rand.Uint64()
	replies := make(chan cancelNote, len(to))
	r.mu.Lock()
	r.waiting[m.request] = replies
	r.mu.Unlock()
	defer func() {
		r.mu.Lock()
		defer r.mu.Unlock()
		delete(r.waiting, m.request)
	}()
	sent := 0
	for _, id := range to {
		if r.send(id, m) {
			sent++
		}
	}
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	for range sent {
		select {
		case reply := <-replies:
			if reply.kind == noteYes {
				return reply, false
			}
		case <-ctx.Done():
			return cancelNote{}, false
		case <-r.closing:
			return cancelNote{}, false
		}
	}
	return cancelNote{}, true
}

func (r *cancelRelay) send(to uint64, m cancelNote) bool {
	net := r.net.Load()
	return net != nil && net.SendNote(to, m.encode())
}

// AcceptedBy implements transport.Notes.
func (*cancelRelay) AcceptedBy(peer transport.Greeting) bool {
	var status statusMessage
	_ = json.Unmarshal(peer.Text, &status)
	return status.Cancels
}

// Receive implements transport.Notes. It ignores notes that it does not know.
func (r *cancelRelay) Receive(from uint64, note []byte) {
	if len(note) < cancelNoteHeader {
		return
	}
	m := cancelNote{
		kind: note[0], request: binary.BigEndian.Uint64(note[1:]), claimed: time.Duration(binary.BigEndian.Uint64(note[9:])),
		key: bytes.Clone(note[cancelNoteHeader:]), from: from,
	}
	switch m.kind {
	case noteFind:
		if r.cfg.Canceler != nil && r.cfg.Canceler.HasCancelKey(m.key) {
			r.reply(m, noteYes)
		} else {
			r.reply(m, noteNo)
		}
	case noteExecute:
		if !r.execute(m) {
			r.reply(m, noteNo)
		}
	case noteYes, noteNo:
		r.mu.Lock()
		defer r.mu.Unlock()
		select {
		case r.waiting[m.request] <- m:
		default: // the request has ended
		}
	}
}

func (r *cancelRelay) reply(to cancelNote, kind byte) {
	r.send(to.from, cancelNote{kind: kind, request: to.request, claimed: r.cfg.uptime()})
}

// execute starts to execute a request, unless it comes too late or too many are running.
func (r *cancelRelay) execute(m cancelNote) (started bool) {
	if r.cfg.Canceler == nil || r.cfg.uptime()-m.claimed > claimLimit {
		return false
	}
	select {
	case r.executing <- struct{}{}:
	default:
		return false
	}
	go func() {
		ctx, cancel := context.WithTimeout(context.Background(), executeLimit)
		defer cancel()
		r.cfg.Canceler.Cancel(ctx, m.key)
		<-r.executing
		r.reply(m, noteYes)
	}()
	return true
}
