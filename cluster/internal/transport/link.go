package transport

import (
	"context"
	"errors"
	"net"
	"os"
	"sync"
	"syscall"
	"time"

	"github.com/rs/zerolog"
)

const (
	statusInterval = time.Second
	// expressStatusInterval is the time between two status messages on an express link. It applies only while the main
	// link is up and has no backlog.
	expressStatusInterval = 4 * time.Second
	retryMin              = 10 * time.Millisecond
	retryMax              = 250 * time.Millisecond
	awayAfter             = 200 * time.Millisecond // pause between retries above which the member is logged as unreachable
)

// link is the connection of this process to one member. It is reestablished whenever it ends.
type link struct {
	t         *Transport
	number    uint64
	ctx       context.Context
	close     context.CancelFunc
	statusNow chan struct{} // signals that a status message is due
	retry     chan struct{} // signals that the member has connected to this process, so it is running

	express *link        // the express link to the same member; nil if this is an express link
	main    *link        // the main link to the same member; nil if this is a main link
	urgent  chan Payload // batches that wait to be sent on an express link

	mu      sync.Mutex
	peer    Peer
	conn    *conn // nil while the link is down
	lastErr error // reason why the link is down
}

// urgentBatches is the number of batches that can be queued for sending on an express link.
const urgentBatches = 16

// startLink starts the main link and the express link to a member.
func startLink(t *Transport, number uint64, peer Peer) *link {
	l := newLink(t.ctx, t, number, peer)
	l.express = newLink(l.ctx, t, number, peer)
	l.express.main = l
	l.express.urgent = make(chan Payload, urgentBatches)
	t.tasks.Go(l.run)
	t.tasks.Go(l.express.run)
	return l
}

func newLink(ctx context.Context, t *Transport, number uint64, peer Peer) *link {
	l := &link{t: t, number: number, peer: peer, statusNow: make(chan struct{}, 1), retry: make(chan struct{}, 1)}
	l.ctx, l.close = context.WithCancel(ctx)
	return l
}

func (l *link) isExpress() bool { return l.express == nil }

// setPeer updates the link's peer. If the member number now belongs to another data directory, setPeer closes the
// existing connection.
func (l *link) setPeer(peer Peer) {
	if !l.isExpress() {
		l.express.setPeer(peer)
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.peer = peer
	if l.conn != nil && !peer.matches(l.conn.peer.ID) {
		l.conn.close()
	}
}

// isFor reports whether the link is for the given data directory.
func (l *link) isFor(id uint64) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.peer.ID == id
}

// current returns the connection, or nil if the link is down.
func (l *link) current() *conn {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.conn != nil && l.conn.closed.Load() {
		return nil
	}
	return l.conn
}

func (l *link) up() bool { return l.current() != nil }

// trouble returns an error if a process accepts connections at the member's address, but the link cannot be
// established.
func (l *link) trouble() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if opErr := (*net.OpError)(nil); errors.As(l.lastErr, &opErr) && opErr.Op == "dial" {
		return nil
	}
	return l.lastErr
}

func (l *link) sendStatusSoon() { signal(l.statusNow) }

func signal(c chan struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

// run connects to the member and reconnects whenever the connection ends. It returns when the link is closed.
func (l *link) run() {
	pause := retryMin
	last := StatusMessage{} // process of the last connection, until its address refuses connections
	away := false           // the member was logged as unreachable
	log := l.t.cfg.Logger.With().Uint64("other", l.number).Logger()
	if l.isExpress() { // the main link reports the same events
		log = log.Level(zerolog.Disabled)
	}

	for l.ctx.Err() == nil {
		limit := dialLimit
		if firstAttempt := pause == retryMin; firstAttempt { // report a loss soon
			limit = dialInterval
		}

		c, err := l.dial(limit)
		if err != nil {
			l.mu.Lock()
			l.lastErr = err
			l.mu.Unlock()
			if !away && pause > awayAfter {
				away = true
				log.Warn().Err(err).Msg("a member is unreachable")
			}

			gone := errors.Is(err, syscall.ECONNREFUSED)
			if last.ID != 0 && !l.isExpress() {
				l.t.cfg.Host.Lost(l.number, last.ID, gone)
			}
			if gone {
				last = StatusMessage{}
			}

			select {
			case <-time.After(pause):
			case <-l.retry:
			case <-l.ctx.Done():
			}
			pause = min(2*pause, retryMax)
			continue
		}

		if away {
			log.Info().Msg("a member is reachable again")
		}
		pause = retryMin
		away = false
		// Discard any retry signal that was sent before this connection was established. Otherwise the stale signal would
		// make the loop skip its first pause after this connection ends.
		select {
		case <-l.retry:
		default:
		}

		sameDirectory := last.ID == c.peer.ID
		last = c.peer
		if l.isExpress() && l.t.cfg.Notes != nil {
			c.notes = make(chan []byte, queuedNotes)
		}

		l.set(c)
		if sameDirectory {
			l.endFallback()
			l.reconnected(c.peer.ID)
		}

		err = l.maintain(c)
		l.set(nil)
		c.close()
		if !l.isExpress() && l.express.up() {
			l.reconnected(c.peer.ID)
		}

		if errors.Is(err, os.ErrDeadlineExceeded) && !l.isExpress() {
			l.t.warnings.Pass("stalled", log.Warn()).Msg("the connection to a member has stopped delivering data: reconnecting")
		}
		log.Debug().Err(err).Msg("the connection to another member ended")
	}
}

// endFallback is called when the main link has reconnected. If Send has used the express link as a fallback in the
// meantime, endFallback closes the express link's connection to make it reconnect. This is necessary because the batch
// that stalled the main link may have stalled the express link too, and the express link takes longer to notice a
// stall.
func (l *link) endFallback() {
	if l.isExpress() {
		return
	}
	if c := l.express.current(); c != nil && c.usedBySend.Load() {
		c.close()
	}
}

// reconnected calls Config.Reconnected to report that Send now uses a different connection to the data directory with
// the given ID. It does nothing on an express link.
func (l *link) reconnected(id uint64) {
	if report := l.t.cfg.Reconnected; report != nil && !l.isExpress() {
		report(id)
	}
}

func (l *link) set(c *conn) {
	l.mu.Lock()
	l.conn = c
	l.lastErr = nil
	l.mu.Unlock()
	if c != nil {
		l.t.notifyLinkUp()
	}
}

// maintain sends status messages, urgent batches and notes on c until c ends. It returns the error that ended the
// connection.
func (l *link) maintain(c *conn) error {
	stop := context.AfterFunc(l.ctx, c.close)
	defer stop()

	limit := stallLimit
	if l.isExpress() {
		limit += expressStatusInterval
	}

	answers := make(chan error, 1)
	l.t.tasks.Go(func() { answers <- c.readAnswers(limit, l.t.cfg.Host.Answered) })

	tick := time.NewTicker(statusInterval)
	defer tick.Stop()
	for ticks := 1; ; {
		var err error
		select {
		case err := <-answers:
			return err
		case <-tick.C:
			if l.statusDue(ticks) {
				err = c.sendStatus()
			}
			ticks++
		case <-l.statusNow:
			err = c.sendStatus()
		case batch := <-l.urgent:
			err = c.sendMessages(batch, 1)
		case note := <-c.notes:
			err = c.sendNote(note)
		}
		if err != nil {
			c.close()
			return errors.Join(err, <-answers)
		}
	}
}

// statusDue reports whether the link should send a status message now. intervals is the age of the link's connection,
// in units of statusInterval.
func (l *link) statusDue(intervals int) bool {
	if !l.isExpress() || intervals%int(expressStatusInterval/statusInterval) == 0 {
		return true
	}
	main := l.main.current()
	return main == nil || main.backlogged()
}

// dial tries the peer's addresses in order. If all of them fail, it returns the error for the first address.
func (l *link) dial(limit time.Duration) (*conn, error) {
	l.mu.Lock()
	peer := l.peer
	l.mu.Unlock()
	first := errors.New("no address is known")
	for i, address := range peer.Addresses {
		c, err := l.t.dial(l.ctx, l.number, peer.ID, address, limit)
		if err == nil {
			return c, nil
		}
		if i == 0 {
			first = err
		}
	}
	return nil, first
}
