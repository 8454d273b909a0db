package cluster

import (
	"context"
	"errors"
	"fmt"

	"github.com/raftproxy/raftproxy/cluster/internal/command"
	"github.com/raftproxy/raftproxy/cluster/internal/raft"
	"github.com/raftproxy/raftproxy/internal/sqlstate"
)

// SQLSTATE codes of this package's errors. The comment next to each code says what has happened to a write that fails
// with that code.
const (
	CodeOutcomeUnknown  = sqlstate.StatementCompletionUnknown   // may be set or not
	CodeTooMuchInFlight = sqlstate.InsufficientResources        // nothing set
	CodeDiskFull        = sqlstate.DiskFull                     // nothing set
	CodeNoMemory        = sqlstate.OutOfMemory                  // nothing set; deletes still work
	CodeQuota           = sqlstate.ConfigurationLimitExceeded   // nothing set; deletes still work
	CodeValueTooLarge   = sqlstate.ProgramLimitExceeded         // nothing set
	CodeUnavailable     = sqlstate.ObjectNotInPrerequisiteState // nothing set
	CodeInvalidValue    = sqlstate.InvalidParameterValue        // nothing set
	CodeNoLease         = sqlstate.WrongObjectType              // nothing set
	CodeLocked          = sqlstate.LockNotAvailable             // nothing locked
	CodeDeadlock        = sqlstate.DeadlockDetected             // nothing locked
	CodeCancelled       = sqlstate.QueryCanceled                // nothing set
)

// notApplied is the DETAIL field of errors that guarantee that nothing was set. It is left out if the error's message
// already says so.
const notApplied = "This call changed nothing."

// Error is the error type of all methods of Node except Start, Ready and Close.
type Error = sqlstate.Error

// asError converts an *Error to an error. It maps a nil pointer to a nil error, which a plain conversion would not do.
func asError(err *Error) error {
	if err == nil {
		return nil
	}
	return err
}

// asReadError clears the DETAIL field of e, because that text only makes sense for writes.
func asReadError(e *Error) *Error {
	if e != nil {
		e.Detail = ""
	}
	return e
}

func errValueTooLarge(size int, limit int64) *Error {
	return &Error{State: CodeValueTooLarge,
		Message: fmt.Sprintf("raftable value of %d bytes exceeds the limit of %d bytes", size, limit),
		Detail:  notApplied,
		Hint:    "Use a smaller value, or raise the limit: raftproxy config set max-value-size 16MiB."}
}

// quotaError is the cause of a refusal by a configurable quota.
type quotaError struct {
	name  string // LimitQuota or LimitKVQuota
	bytes int64  // the quota at the time of the refusal
}

func (e quotaError) Error() string { return fmt.Sprintf("%s of %d bytes exceeded", e.name, e.bytes) }

func errQuota(quota int64) *Error {
	return &Error{State: CodeQuota,
		Err:     quotaError{LimitQuota, quota},
		Message: fmt.Sprintf("raftable quota of %d bytes exceeded", quota),
		Detail:  notApplied,
		Hint:    "Delete keys, or raise the quota: raftproxy config set quota " + largerQuota(quota) + "."}
}

// largerQuota returns the new quota to suggest in an error hint: twice the current quota, rounded up to whole MiB.
func largerQuota(quota int64) string {
	const halfMiB = 1 << 19
	return fmt.Sprintf("%dMiB", (quota-1)/halfMiB+1)
}

// errKVQuota is like errQuota, for keys of a KV.
func errKVQuota(quota int64) *Error {
	e := errQuota(quota)
	e.Err = quotaError{LimitKVQuota, quota}
	e.Message = fmt.Sprintf("etcd-quota of %d bytes exceeded", quota)
	e.Hint = "Delete keys, or raise the quota: raftproxy config set etcd-quota " + largerQuota(quota) + "."
	return e
}

// errTooManyLocks is like errQuota, but for the limit on the total size of the locks. That limit is not configurable.
func errTooManyLocks() *Error {
	return &Error{State: CodeQuota,
		Message: fmt.Sprintf("raftable locks have reached their fixed limit of %d bytes", command.SpaceQuota),
		Detail:  notApplied,
		Hint:    "Release locks, or hold fewer at a time. To find their holders, run raftproxy locks."}
}

// errNotFound returns the error for a transaction that was refused because a key or a lease does not exist.
func errNotFound(missing error) *Error {
	return errUnavailable(missing.Error(), "", missing)
}

func errNoSharedMemory() *Error {
	return &Error{State: CodeDiskFull,
		Message: "this node is out of shared memory for raftable keys",
		Detail:  notApplied,
		Hint:    "Delete keys, or increase the shared memory of the node. Deletes still work."}
}

func errNoMemory(of *leastCapacity) *Error {
	return &Error{
		State: CodeNoMemory,
		Message: fmt.Sprintf("member %d is out of memory for raftable keys: its capacity is %d MiB",
			of.number, of.available>>20),
		Detail: notApplied,
		Hint: "Delete keys, either raftable keys or keys of the etcd API, or add memory to that member. " +
			"It needs four times the planned table size in memory, and twice the table size in /dev/shm.",
	}
}

func errValueNeedsMemory(size int64, of *leastCapacity) *Error {
	return &Error{
		State: CodeNoMemory,
		Message: fmt.Sprintf("raftable value of %d bytes is too large for the memory of member %d, "+
			"which accepts up to %d bytes", size, of.number, of.available/largestShare),
		Detail: notApplied,
		Hint:   "Use a smaller value, or add memory to that member.",
	}
}

func errTooMuchInFlight() *Error {
	return &Error{State: CodeTooMuchInFlight,
		Message: "too many raftable writes are in progress on this node",
		Detail:  notApplied,
		Hint:    "Try again when some of them have finished."}
}

func errDiskFull(free uint64) *Error {
	return &Error{State: CodeDiskFull,
		Message: fmt.Sprintf("the disk that holds the raftable log is full: %d MiB are free", free>>20),
		Detail:  notApplied,
		Hint:    "Free disk space on this node, or use another node."}
}

func errUnavailable(message, hint string, cause error) *Error {
	return &Error{State: CodeUnavailable, Message: message, Detail: notApplied, Hint: hint, Err: cause}
}

// errSuperseded returns the error that this process reports when another process uses the same data directory, or a
// copy of it.
func errSuperseded() *Error {
	return errUnavailable("another process has started as this raftable member",
		"Two processes use the same data directory, or a copy of it. Stop this process.", nil)
}

// errRemoved returns the error that this process reports after its member was removed from the group.
func errRemoved() *Error {
	return errUnavailable("this raftable member was removed from the group", "Use another node, and stop this node.", nil)
}

// errNotReady returns the error for calls that arrive before the member is ready to answer. If why is nil, errNotYet is
// used as the reason.
func errNotReady(why error) *Error {
	if why == nil {
		why = errNotYet
	}
	return errUnavailable("raftable is not available on this node yet: "+why.Error(), "", why)
}

func errCancelled(cause error) *Error {
	return &Error{State: CodeCancelled, Message: "canceling statement due to user request",
		Detail: notApplied, Err: cause}
}

func errOutcomeUnknown(cause error) *Error {
	return &Error{
		State:   CodeOutcomeUnknown,
		Message: "outcome of the raftable write is unknown",
		Detail: "It was sent to the group, but " +
			whyNoAnswer(cause) + ". It may have been applied, or may be applied later.",
		Hint: sqlstate.UnknownSetHint,
		Err:  cause,
	}
}

func whyNoAnswer(cause error) string {
	switch {
	case errors.Is(cause, context.Canceled):
		return "the wait for the result was canceled"
	case errors.Is(cause, raft.ErrClosed):
		return "this node was stopped before the result arrived"
	}
	return "the result did not arrive in time"
}

// whyEnded returns the reason why ctx has ended, or nil. If the caller has cancelled ctx because of a timeout, the
// reason is context.DeadlineExceeded.
func whyEnded(ctx context.Context) error {
	err := ctx.Err()
	if err != nil && errors.Is(context.Cause(ctx), context.DeadlineExceeded) {
		return context.DeadlineExceeded
	}
	return err
}
