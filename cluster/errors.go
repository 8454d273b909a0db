package cluster

import (
	"context"
	"errors"
	"fmt"

	"github.com/raftproxy/raftproxy/cluster/raft"
	"github.com/raftproxy/raftproxy/internal/sqlstate"
)

// SQLSTATE codes of this package's errors. The comments describe the effect of a set that fails with the code.
const (
	CodeKeyTooLong      = sqlstate.StringDataRightTruncation    // nothing set
	CodeInvalidEncoding = sqlstate.CharacterNotInRepertoire     // nothing set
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

// notApplied is the DETAIL of errors after which nothing was set, unless the message already says so.
const notApplied = "This call set nothing."

// Error is the error type of all methods of Node except Start, Ready and Close.
type Error = sqlstate.Error

// asError converts the type of err. If an *Error that is nil were returned as an error, it would not be equal to nil.
func asError(err *Error) error {
	if err == nil {
		return nil
	}
	return err
}

// asReadError removes the DETAIL, which only applies to sets.
func asReadError(e *Error) *Error {
	if e != nil {
		e.Detail = ""
	}
	return e
}

func errKeyTooLong(limit int) *Error {
	return &Error{State: CodeKeyTooLong,
		Message: fmt.Sprintf("value too long for type character varying(%d)", limit)}
}

func errValueTooLarge(size int, limit int64) *Error {
	return &Error{State: CodeValueTooLarge,
		Message: fmt.Sprintf("raftable value of %d bytes exceeds the limit of %d bytes", size, limit),
		Detail:  notApplied,
		Hint:    "Set a smaller one, or raise the limit: raftproxy config set max-value-size 16MiB."}
}

func errQuota(quota int64) *Error {
	return &Error{State: CodeQuota,
		Message: fmt.Sprintf("raftable quota of %d bytes is used up", quota),
		Detail:  notApplied,
		Hint:    "Delete keys, which is always possible, or raise the quota."}
}

// errKVQuota is like errQuota, for keys of a KV.
func errKVQuota(quota int64) *Error {
	e := errQuota(quota)
	e.Message, e.Hint = fmt.Sprintf("etcd-quota of %d bytes is used up", quota), "Delete keys, which is always possible, or raise the quota: raftproxy config set etcd-quota 128MiB."
	return e
}

// errNotFound returns the error for a transaction that was refused because a key or a lease does not exist.
func errNotFound(missing error) *Error {
	return errUnavailable(missing.Error(), "", missing)
}

func errNoSharedMemory() *Error {
	return &Error{State: CodeDiskFull,
		Message: "this node has no room in shared memory for more raftable keys",
		Detail:  notApplied,
		Hint:    "Give the node more shared memory, or delete keys, which is always possible."}
}

func errNoMemory(of *leastRoom) *Error {
	return &Error{State: CodeNoMemory,
		Message: fmt.Sprintf("member %d has no memory for more raftable keys: it has room for %d MiB", of.number, of.room>>20),
		Detail:  notApplied,
		Hint:    "Delete keys of the table or of the etcd API, which is always possible, or give that member four times the planned size of the table as memory, and twice that size in /dev/shm.",
	}
}

func errValueNeedsMemory(size int64, of *leastRoom) *Error {
	return &Error{State: CodeNoMemory,
		Message: fmt.Sprintf("raftable value of %d bytes needs more memory than member %d has: it takes up to %d bytes", size, of.number, of.room/largestShare),
		Detail:  notApplied,
		Hint:    "Set a smaller one, or give that member more memory.",
	}
}

func errTooMuchInFlight() *Error {
	return &Error{State: CodeTooMuchInFlight,
		Message: "too many raftable sets wait for an answer on this node",
		Detail:  notApplied,
		Hint:    "Try again when some of them have ended."}
}

func errDiskFull(free uint64) *Error {
	return &Error{State: CodeDiskFull,
		Message: fmt.Sprintf("the disk of the raftable log is full: %d MiB are free", free>>20),
		Detail:  notApplied,
		Hint:    "Free disk space on this node, or set through another one."}
}

func errUnavailable(message, hint string, cause error) *Error {
	return &Error{State: CodeUnavailable, Message: message, Detail: notApplied, Hint: hint, Err: cause}
}

// errSuperseded returns the error for a process whose directory, or a copy of it, is used by another process.
func errSuperseded() *Error {
	return errUnavailable("this raftable member was started again elsewhere",
		"Two processes use one data directory or a copy of it. Stop this one.", nil)
}

// errRemoved returns the error for a process whose directory was removed from the group.
func errRemoved() *Error {
	return errUnavailable("this raftable member was removed from the group", "Use another node, and stop this one.", nil)
}

// errNotReady returns the error for calls that the member does not answer yet. If why is nil, the reason is errNotYet.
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
	return &Error{State: CodeOutcomeUnknown,
		Message: "outcome of the raftable set is unknown",
		Detail:  "It was proposed to the group, and " + whyNoAnswer(cause) + ": it may have been applied, or may be applied later.",
		Hint:    "Read the key to see, or set it again.",
		Err:     cause}
}

func whyNoAnswer(cause error) string {
	switch {
	case errors.Is(cause, context.Canceled):
		return "the wait for an answer was cancelled"
	case errors.Is(cause, raft.ErrClosed):
		return "this node was closed before an answer came"
	}
	return "no answer came in time"
}

// whyEnded returns the reason why ctx has ended, or nil. If the caller has cancelled ctx because of a time limit, the
// reason is context.DeadlineExceeded.
func whyEnded(ctx context.Context) error {
	err := ctx.Err()
	if err != nil && errors.Is(context.Cause(ctx), context.DeadlineExceeded) {
		return context.DeadlineExceeded
	}
	return err
}
