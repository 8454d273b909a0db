package cluster

import (
	"context"
	"errors"
	"strconv"
	"strings"

	"github.com/raftproxy/raftproxy/cluster/internal/command"
	"github.com/raftproxy/raftproxy/internal/change"
	"github.com/raftproxy/raftproxy/internal/sqlstate"
)

// Additions are computed by the state machine. If each node used a compare-and-swap loop instead, the clients of the
// leader would win every race, and the clients of a distant member would starve.

// errNoSum reports that the group has refused an addition because of the key's value.
var errNoSum = errUnavailable("the value of the raftable key does not allow the addition", "", nil)

// countOperation returns the operation for a change of the kind Add.
func countOperation(c *change.Change) command.Operation {
	return command.Operation{Op: command.OpCount, Key: c.Key, Number: uint64(c.Amount), TTL: uint64(c.TTL.Milliseconds())}
}

// addAll applies a mix of additions and sets in a single unconditional command, and appends their results to results.
func (t *table) addAll(
	ctx context.Context, changes []change.Change, results []change.Result,
) ([]change.Result, *Error) {
	ops := make([]command.Operation, 0, len(changes))
	for i := range changes {
		if c := &changes[i]; c.Kind == change.Add {
			ops = append(ops, countOperation(c))
		} else {
			ops = appendWrite(ops, c)
		}
	}

	out, err := t.transact(ctx, &command.Txn{Then: ops})
	if err != nil {
		return results, err
	}

	for i := range changes {
		var r change.Result
		if changes[i].Kind == change.Add {
			r.Sum = out.Counts.Next()
		}
		results = append(results, r)
	}
	return results, nil
}

// add is like applyOne for a change of the kind Add, but explains why the group has refused it.
func (t *table) add(ctx context.Context, c *change.Change) (change.Result, *Error) {
	for {
		if r, err := t.applyOne(ctx, c); err != errNoSum {
			return r, err
		}

		// The error message needs the key's value, but the command's outcome does not include it. This replica has already
		// applied the refused command, so it has either the value that caused the refusal or a newer value. If a newer value
		// allows the addition, it is safe to try again.
		value, exists := t.reader.Get(nil, c.Key)
		if _, cause := command.Sum(value, exists, c.Amount); cause != nil {
			return change.Result{}, errSum(value, cause)
		}
	}
}

// Permanent reports whether a key exists in this node's replica, and does not expire. It never blocks.
func (t *table) Permanent(key []byte) bool {
	now, err := t.reader.Picture()
	if err != nil {
		return false
	}
	e, exists := now.Entry(key)
	return exists && e.Token == 0
}

// maxQuoted is the maximum number of bytes of a value that are quoted in an error message.
const maxQuoted = 1000

// errSum converts an error from command.Sum to the error that PostgreSQL would report.
func errSum(value []byte, cause error) *Error {
	quoted := `"` + string(value[:min(len(value), maxQuoted)])
	if len(value) > maxQuoted {
		quoted = strings.ToValidUTF8(quoted, "") + "..."
	}
	quoted += `"`

	e := &Error{
		State:  sqlstate.NumericValueOutOfRange,
		Detail: notApplied,
		Hint:   "Set the key to an integer in the range of bigint, or delete it.",
	}

	switch {
	case errors.Is(cause, command.ErrOverflow):
		e.Message = "bigint out of range"
		e.Hint = "Add a smaller amount, or reset the key."
	case errors.Is(cause, strconv.ErrRange):
		e.Message = "value " + quoted + " is out of range for type bigint"
	default:
		e.State = sqlstate.InvalidTextRepresentation
		e.Message = "invalid input syntax for type bigint: " + quoted
	}
	return e
}
