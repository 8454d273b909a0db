package runlock

import (
	"context"
	"errors"
	"io/fs"
	"slices"
	"strings"
	"time"

	"github.com/raftproxy/raftproxy/internal/api/admin"
	"github.com/raftproxy/raftproxy/internal/sqlstate"
	"github.com/raftproxy/raftproxy/internal/sys/uptime"
)

// renewalsPerTTL is the number of renewal intervals in a lock's TTL. Renewal starts at the end of the first interval.
// If no renewal has succeeded by the end of the fourth interval, the command gets SIGTERM. At the end of the fifth
// interval, the command gets SIGKILL. At the end of the sixth interval, the lock expires.
const renewalsPerTTL = 6

// retryDelay is the pause after a request has failed.
const retryDelay = 200 * time.Millisecond

// nodePatience is the timeout for a node's response. If the renewal interval is shorter, that interval is used as the
// timeout instead.
const nodePatience = 5 * time.Second

// heldLock is a lock that this process waits for or holds. The exported fields are passed to the supervisor.
type heldLock struct {
	Name, Holder string
	TTL          time.Duration
	Nodes        []lockNode // in the order in which they are used
	Token        uint64
	Renewed      time.Duration // uptime.Now() when the last successful request was sent
	Witness      witness
	CrashLog     crashLog
	console      Console
	findNode     func() string
	reported     bool // the current failure of the nodes was reported
}

type lockNode struct {
	Admin         string
	*admin.Client `json:"-"`
}

func newNode(address string) lockNode { return lockNode{address, admin.NewClient(address)} }

// renewalInterval returns the time between two renewals: see renewalsPerTTL.
func (l *heldLock) renewalInterval() time.Duration { return l.TTL / renewalsPerTTL }

// request acquires or renews the lock. If the node fails, the next request goes to the next node.
func (l *heldLock) request(ctx context.Context, wait time.Duration) error {
	node := l.Nodes[0]
	ctx, cancel := context.WithTimeout(ctx, wait+min(l.renewalInterval(), nodePatience))
	defer cancel()

	sent := uptime.Now()
	token, err := node.Lock(ctx, l.Name, l.Holder, l.TTL, wait, l.Token)
	switch {
	case err == nil:
		l.Token = token
		l.Renewed = sent
		l.reported = false
	case !isLocked(err):
		l.Nodes = append(l.Nodes[1:], node)
	}
	if err != nil {
		return explained{l.console.Explain(node.Admin, err), err}
	}
	return nil
}

// explained is an error with a message for the user, which may omit the cause.
type explained struct {
	error
	cause error
}

// Unwrap returns the cause.
func (e explained) Unwrap() error { return e.cause }

// isLocked reports whether the error means that another client has the lock.
func isLocked(err error) bool {
	var f *admin.Failure
	return errors.As(err, &f) && f.State == sqlstate.LockNotAvailable
}

// mayBecomeReady reports whether the error may mean that a node is down, is starting or has no leader.
func mayBecomeReady(err error) bool {
	var f *admin.Failure
	if !errors.As(err, &f) {
		return !errors.Is(err, admin.ErrNoEndpoint) && !errors.Is(err, fs.ErrPermission)
	}
	return slices.Contains([]string{sqlstate.ObjectNotInPrerequisiteState, sqlstate.StatementCompletionUnknown,
		sqlstate.QueryCanceled}, f.State)
}

// isTransient reports whether an error may be temporary, for example because a node is down or cannot reach the others.
func isTransient(err error) bool {
	var f *admin.Failure
	if !errors.As(err, &f) {
		return true
	}
	busyOrDown := strings.HasPrefix(f.State, "5") && f.State != sqlstate.ProgramLimitExceeded
	return busyOrDown || f.State == sqlstate.StatementCompletionUnknown
}

// retryLater reports err to the user, unless the previous request also failed. It then sleeps for retryDelay.
func (l *heldLock) retryLater(err error) {
	if !l.reported {
		l.reported = true
		l.console.Report(err.Error() + "; trying again")
	}
	time.Sleep(retryDelay)
}

// acquire waits until it gets the lock. It sends many short requests instead of one long request, so that it can tell
// an unresponsive node from a lock that another client holds.
func (l *heldLock) acquire(ctx context.Context, timeout *time.Duration) error {
	reached := false // a node has processed a request, or may have received it
	for began, tries := time.Now(), 1; ; tries++ {
		wait := min(time.Duration(tries)*time.Second, 2*l.renewalInterval(), 2*nodePatience)
		if timeout != nil {
			wait = min(wait, max(0, *timeout-time.Since(began)))
		}

		err := l.request(ctx, wait)
		over := timeout != nil && time.Since(began) >= *timeout
		reached = reached || isLocked(err) || errors.Is(err, admin.ErrUnknown)
		// Without a timeout, a mistyped address or a removed node would block the job forever.
		worthWaiting := reached || (timeout != nil && mayBecomeReady(err))

		switch triedAll := tries >= len(l.Nodes); {
		case err == nil || ctx.Err() != nil:
			return err
		case isLocked(err) && over:
			return &ExitError{ExitLocked, err.Error()}
		case isLocked(err):
			var f *admin.Failure
			errors.As(err, &f)
			l.console.Waiting(f.Detail)
		case !isTransient(err), triedAll && (over || !worthWaiting):
			return err
		default:
			l.retryLater(err)
			if !reached && l.Token == 0 && l.findNode != nil {
				l.Nodes = []lockNode{newNode(l.findNode())}
			}
		}
	}
}

// acquireNow is like acquire, but does not wait if another client has the lock.
func (l *heldLock) acquireNow() error {
	var noWait time.Duration
	return l.acquire(context.Background(), &noWait)
}

// release releases the lock. If this process is still waiting for the lock, release removes it from the queue of
// waiters. If the last renewal was more than four renewal intervals ago, release sends no request, and lets the lock
// expire.
func (l *heldLock) release() {
	if l.Token != 0 && uptime.Now()-l.Renewed > 4*l.renewalInterval() {
		return
	}

	for _, node := range l.Nodes {
		ctx, cancel := context.WithTimeout(context.Background(), min(l.renewalInterval(), nodePatience))
		err := node.Unlock(ctx, l.Name, l.Holder)
		cancel()
		if err == nil {
			return
		}
	}
}
