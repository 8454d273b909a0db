package etcd

import (
	"context"
	"errors"
	"net/http"

	"github.com/raftproxy/raftproxy/cluster"
)

// code is a gRPC status code.
type code int

const (
	canceled           code = 1
	invalidArgument    code = 3
	deadlineExceeded   code = 4
	notFound           code = 5
	resourceExhausted  code = 8
	failedPrecondition code = 9
	outOfRange         code = 11
	unimplemented      code = 12
	internal           code = 13
	unavailable        code = 14
	unknown            code = 2
)

// httpStatus returns the HTTP status that etcd's JSON gateway uses for this code.
func (c code) httpStatus() int {
	switch c {
	case canceled:
		return 499
	case invalidArgument, failedPrecondition, outOfRange:
		return http.StatusBadRequest
	case notFound:
		return http.StatusNotFound
	case resourceExhausted:
		return http.StatusTooManyRequests
	case unimplemented:
		return http.StatusNotImplemented
	case unavailable:
		return http.StatusServiceUnavailable
	case deadlineExceeded:
		return http.StatusGatewayTimeout
	case internal, unknown:
	}
	return http.StatusInternalServerError
}

// statusError is an error with the same code and message that etcd would return. The wording matters, because clients
// identify errors by their messages.
type statusError struct {
	code code
	text string
}

func (e *statusError) Error() string { return e.text }

var (
	errEmptyKey       = &statusError{invalidArgument, "etcdserver: key is not provided"}
	errKeyNotFound    = &statusError{invalidArgument, "etcdserver: key not found"}
	errValueProvided  = &statusError{invalidArgument, "etcdserver: value is provided"}
	errLeaseProvided  = &statusError{invalidArgument, "etcdserver: lease is provided"}
	errDuplicateKey   = &statusError{invalidArgument, "etcdserver: duplicate key given in txn request"}
	errTooManyOps     = &statusError{invalidArgument, "etcdserver: too many operations in txn request"}
	errSortOption     = &statusError{invalidArgument, "etcdserver: invalid sort option"}
	errTooLarge       = &statusError{invalidArgument, "etcdserver: request is too large"}
	errLeaseNotFound  = &statusError{notFound, "etcdserver: requested lease not found"}
	errLeaseExists    = &statusError{failedPrecondition, "etcdserver: lease already exists"}
	errLeaseTTL       = &statusError{outOfRange, "etcdserver: too large lease TTL"}
	errAuthNotEnabled = &statusError{failedPrecondition, "etcdserver: authentication is not enabled"}
	errCompacted      = &statusError{outOfRange, "etcdserver: mvcc: required revision has been compacted"}
	errFutureRevision = &statusError{outOfRange, "etcdserver: mvcc: required revision is a future revision"}
	errNoSpace        = &statusError{resourceExhausted, "etcdserver: mvcc: database space exceeded"}
	errTimeout        = &statusError{unavailable, "etcdserver: request timed out"}
	errNoLeader       = &statusError{unavailable, "etcdserver: no leader"}
	errStopped        = &statusError{unavailable, "etcdserver: server stopped"}
	errCanceled       = &statusError{canceled, "context canceled"}
	errDeadline       = &statusError{deadlineExceeded, "context deadline exceeded"}
)

// Errors for exceeding this server's limits. The overload errors use the code unavailable, although etcd uses
// resourceExhausted. The reason is Patroni, which retries a call that fails with unavailable. If a call fails with
// resourceExhausted, Patroni assumes that it has lost the leader key, and stops PostgreSQL.
var (
	errTooMany = &statusError{unavailable, "etcdserver: too many requests"}
	errBusy    = &statusError{unavailable,
		"etcdserver: too many requests: other calls and watches are using all memory"}
	errResponseTooLarge = &statusError{resourceExhausted,
		"etcdserver: response is too large: read fewer keys at once, or raise memory-limit"}
	errTooManyKeys = &statusError{resourceExhausted, "etcdserver: too many keys in the ranges of txn request"}
	// errResponseLost reports a write that was applied. Its code must therefore not be one that makes clients retry the
	// call or assume that the call changed nothing.
	errResponseLost = &statusError{unknown,
		"etcdserver: request was applied, but there is not enough memory for its response"}
)

// asStatus converts an error from package cluster to the corresponding etcd error.
func asStatus(err error) *statusError {
	if status := (*statusError)(nil); errors.As(err, &status) {
		return status
	}

	switch {
	case errors.Is(err, cluster.ErrLeaseNotFound):
		return errLeaseNotFound
	case errors.Is(err, cluster.ErrKeyNotFound):
		return errKeyNotFound
	case errors.Is(err, cluster.ErrCompacted):
		return errCompacted
	case errors.Is(err, cluster.ErrFutureRevision):
		return errFutureRevision
	case errors.Is(err, cluster.ErrTooManyKeys):
		return errTooManyKeys
	}

	if e := (*cluster.Error)(nil); errors.As(err, &e) {
		switch e.State {
		case cluster.CodeQuota:
			return errNoSpace
		case cluster.CodeNoMemory, cluster.CodeDiskFull:
			if e.Err != nil { // a fault of the node, which waits for shared memory; clients should try again
				return errNoLeader
			}
			return errNoSpace
		case cluster.CodeTooMuchInFlight:
			return errTooMany
		case cluster.CodeOutcomeUnknown, cluster.CodeCancelled:
			return errTimeout
		}
		return errNoLeader
	}

	if errors.Is(err, context.Canceled) {
		return errCanceled
	}
	return errTimeout
}
