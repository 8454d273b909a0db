package admin

import (
	"context"
	"crypto/sha256"
	"fmt"
	"net/http"
	"strings"

	"github.com/raftproxy/raftproxy/internal/change"
	"github.com/raftproxy/raftproxy/internal/change/arguments"
	"github.com/raftproxy/raftproxy/internal/sqlstate"
)

// entityTag returns the ETag of a value.
func entityTag(value []byte) string { return fmt.Sprintf(`"%x"`, sha256.Sum256(value)) }

// change applies a change to the key of a request.
func (r *request) change(ctx context.Context, c change.Change) (result change.Result, err error) {
	c.Key = r.name
	results, err := r.table.ChangeAll(ctx, []change.Change{c})
	if err != nil {
		return result, err
	}
	return results[0], nil
}

// set sets the key of a request, or deletes it if value is nil. If the headers have a condition, it must be met.
func (r *request) set(ctx context.Context, value []byte) error {
	match, none := r.Header.Get("If-Match"), r.Header.Get("If-None-Match")
	c, met := change.Change{Value: value}, true
	switch {
	case match == "*" || none != "" && (none != "*" || match != ""):
		return &Failure{
			State:   sqlstate.InvalidParameterValue,
			Message: "this condition is not supported",
			Detail:  "Nothing was set.",
			Hint:    "Use If-None-Match: * to create a key, or If-Match with the ETag of a GET to change it.",
		}
	case none != "":
		c.Kind = change.CompareAndSet
	case match != "":
		if err := r.table.Barrier(ctx); err != nil { // the replica may not have the current value yet
			return err
		}
		now, found, err := r.table.Get([]byte{}, r.name)
		if err != nil {
			return err
		}
		c.Kind, c.Expected, met = change.CompareAndSet, now, found && strings.Contains(match, entityTag(now))
	}
	if met {
		result, err := r.change(ctx, c)
		if err != nil {
			return err
		}
		met = result.Set || c.Kind == change.Set
	}
	if met {
		return nil
	}
	return &httpError{http.StatusPreconditionFailed, &Failure{
		Message: fmt.Sprintf("the key %q does not meet the condition", r.name),
		Detail:  "Nothing was set.",
		Hint:    "Read it again.",
	}}
}

// held is the response after a lease or a lock was acquired or renewed.
type held struct {
	Token uint64 `json:"token"`
}

// lease serves PUT /v1/leases/KEY, which acquires a lease on a key, or renews it if there is a token.
func (s *Server) lease(ctx context.Context, r *request) (any, error) {
	ttl, token := r.milliseconds("ttl_ms", arguments.DefaultLease), r.token()
	if err := r.check(); err != nil {
		return nil, err
	}
	value, err := r.value()
	if err != nil {
		return nil, err
	}
	return r.changeLease(ctx, change.Change{Value: value, TTL: ttl, Token: token})
}

// endLease serves DELETE /v1/leases/KEY.
func (s *Server) endLease(ctx context.Context, r *request) (any, error) {
	token := r.token()
	if token == 0 {
		r.refuse("the token is missing", "Use the token of the lease.")
	}
	if err := r.check(); err != nil {
		return nil, err
	}
	_, err := r.changeLease(ctx, change.Change{TTL: arguments.DefaultLease, Token: token})
	return nil, err
}

// changeLease acquires, renews or releases a lease. It returns an error if the caller does not hold the lease.
func (r *request) changeLease(ctx context.Context, c change.Change) (held, error) {
	c.Kind = change.Lease
	result, err := r.change(ctx, c)
	if err == nil && result.Token == 0 {
		err = &httpError{http.StatusConflict, &Failure{
			State:   sqlstate.LockNotAvailable,
			Message: fmt.Sprintf("another client holds the lease on the key %q, or your lease has expired", r.name),
			Detail:  "Nothing was set.",
		}}
	}
	return held{result.Token}, err
}
