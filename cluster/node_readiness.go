package cluster

import (
	"errors"
	"sync/atomic"
	"time"

	"github.com/rs/zerolog"

	"github.com/raftproxy/raftproxy/cluster/internal/raft"
	"github.com/raftproxy/raftproxy/cluster/internal/state"
)

// readiness stores whether this node answers calls, and the reason if it does not.
type readiness struct {
	cfg   *Config
	raft  *raft.Replica
	space *spaceGuard
	fsm   *state.Machine

	open atomic.Bool            // calls are answered
	why  atomic.Pointer[string] // reason while calls are not answered
}

var errNotYet = errors.New("the member is starting")

// start makes this node answer calls from now on.
func (r *readiness) start() { r.open.Store(true) }

// stop makes calls fail from now on.
func (r *readiness) stop() { r.open.Store(false) }

// serving reports whether calls are answered.
func (r *readiness) serving() bool { return r.open.Load() }

// setReason records why calls are not answered. The reason appears in the node's status and in the errors of failed
// calls.
func (r *readiness) setReason(why string) { r.why.Store(&why) }

// reason returns the reason why calls are not answered, or nil if they are.
func (r *readiness) reason() error {
	if r.serving() {
		return nil
	}
	if why := r.why.Load(); why != nil && *why != "" {
		return errors.New(*why)
	}
	return errNotYet
}

// fault returns the reason why this node cannot apply log entries at the moment, or nil if it can.
func (r *readiness) fault() error {
	if err := r.raft.Broken(); err != nil {
		return err
	}
	if r.space.now() < freeForLog {
		return errLogPaused
	}
	if err := r.space.checkIncoming(r.space.refused.Load()); err != nil {
		return err
	}
	if err := r.raft.DiskFault(r.cfg.DiskTimeout); err != nil {
		return err
	}
	return r.fsm.Fault()
}

// available returns an error if this node is not answering calls. In that state, the table may lack writes that this
// member has acknowledged.
func (r *readiness) available() *Error {
	if r.serving() {
		return nil
	}
	if err := r.fault(); err != nil {
		return r.errAtFault(err)
	}
	return errNotReady(r.reason())
}

// readable is like available, but for reads. Its error omits the detail message, which applies only to writes.
func (r *readiness) readable() *Error { return asReadError(r.available()) }

// errAtFault returns the error for a call that fails because this node has a fault. err is the result of the fault
// method.
func (r *readiness) errAtFault(err error) *Error {
	e := errUnavailable("this raftable node is unavailable: "+err.Error(), "Use another node.", err)
	if r.fsm.Stalled() {
		e.State = CodeDiskFull // shared memory is full
	}
	return e
}

// readinessLog logs a warning if the node stays unready for longer than peerGrace, and logs another message when the
// node is ready again. Shorter interruptions are not logged.
type readinessLog struct {
	why    string
	since  time.Time
	warned bool // the node was logged as not ready
}

func (t *readinessLog) update(log zerolog.Logger, ready error) {
	switch {
	case ready == nil:
		if t.warned {
			log.Info().Msg("the table is available again")
		}
		*t = readinessLog{}
	case ready.Error() != t.why:
		t.why = ready.Error()
		t.since = time.Now()
	case !t.since.IsZero() && time.Since(t.since) > peerGrace:
		t.since = time.Time{}
		t.warned = true
		log.Warn().Str("reason", t.why).Msg("the table is not available")
	}
}
