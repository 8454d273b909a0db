package cluster

import (
	"errors"
	"sync"
	"time"

	"github.com/rs/zerolog"

	"github.com/raftproxy/raftproxy/cluster/internal/command"
)

// refusalTime is how long a refused write remains visible in the node's status. It is also the minimum interval between
// two log lines about refused writes.
const refusalTime = time.Minute

// refusals records the calls that have failed for lack of capacity. Without it, only the clients that made the calls
// would know about these failures.
type refusals struct {
	mu       sync.Mutex
	count    uint64
	last     *Error
	lastAt   time.Time
	logged   uint64 // count at the last log line
	loggedAt time.Time
}

// lacksCapacity reports whether an error is a refusal for lack of quota, memory or disk space.
func lacksCapacity(e *Error) bool {
	return e.State == CodeQuota || e.State == CodeNoMemory || e.State == CodeDiskFull
}

// note records the result of a write call. Only the outermost methods, whose result goes to a client, call note. The
// reason is that a call may still succeed after an internal refusal, for example by retrying with a smaller command.
func (r *refusals) note(err error) {
	e, ok := errors.AsType[*Error](err)
	if !ok || !lacksCapacity(e) || e.Err == errNotCached {
		return
	}

	r.mu.Lock()
	defer r.mu.Unlock()
	r.count++
	r.last = &Error{State: e.State, Message: e.Message, Hint: e.Hint, Err: e.Err} // the caller may modify e
	r.lastAt = time.Now()
}

// status returns the total number of refusals and the most recent refusal. recent is nil if there was none within
// refusalTime.
func (r *refusals) status() (count uint64, recent *Error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.last == nil || time.Since(r.lastAt) >= refusalTime {
		return r.count, nil
	}
	return r.count, new(*r.last)
}

// quotaRaised reports whether a quota has caused the refusal, and that quota is higher in limits.
func quotaRaised(refusal *Error, limits command.Limits) bool {
	cause, ok := errors.AsType[quotaError](asError(refusal))
	if cause.name == LimitKVQuota {
		return limits.EffectiveKVQuota() > cause.bytes
	}
	return ok && limits.Quota > cause.bytes
}

// report logs the refusals that have occurred since its previous log line. It logs at most once per refusalTime.
func (r *refusals) report(log zerolog.Logger, limits command.Limits) {
	r.mu.Lock()
	count, last := r.count-r.logged, r.last
	due := count > 0 && time.Since(r.loggedAt) >= refusalTime
	if due {
		r.logged = r.count
		r.loggedAt = time.Now()
	}
	r.mu.Unlock()

	if due {
		remedy := last.Hint
		if quotaRaised(last, limits) { // following the hint could now lower the quota
			remedy = "The quota has been raised since then."
		}
		log.Warn().Uint64("refused", count).Str("sqlstate", last.State).Str("reason", last.Message).
			Str("remedy", remedy).Msg("writes were refused for lack of capacity")
	}
}
