package cluster

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/raftproxy/raftproxy/cluster/internal/command"
	"github.com/raftproxy/raftproxy/cluster/internal/state"
	"github.com/raftproxy/raftproxy/internal/sqlstate"
)

// A lock's queue consists of the keys in SpaceLocks that begin with the lock's name followed by a zero byte. Each key
// belongs to a holder, which either has the lock or is waiting for it. The holder whose key was created first has the
// lock, and the lock's token is the revision at which that key was created. When a key is deleted, only the next holder
// in the queue is woken, so thousands of holders can wait. If the next waiter is on the same node as the holder that
// releases the lock, it need not wait for the deletion: see nodeLocks.pass.

const (
	queueSeparator      = "\x00" // between the name of the lock and the id of the holder
	afterQueueSeparator = "\x01" // the next byte, which sorts after all keys of the queue
)

// queueOf returns the range of keys that form the named lock's queue.
func queueOf(name string) (from, end []byte) {
	return []byte(name + queueSeparator), []byte(name + afterQueueSeparator)
}

// keyIn returns a holder's key in the named lock's queue.
func keyIn(name string, id uint64) string { return name + queueSeparator + fmt.Sprintf("%016x", id) }

// ownerOf splits a queue key into the lock's name and the holder's id.
func ownerOf(key []byte) (name string, id uint64) {
	name, hex, _ := strings.Cut(string(key), queueSeparator)
	id, _ = strconv.ParseUint(hex, 16, 64)
	return name, id
}

// enterQueue returns two operations. The first grants or renews a lease, and the second adds key to its lock's queue
// under that lease.
func enterQueue(key, who string, lease uint64, ttl time.Duration) []command.Operation {
	return []command.Operation{grantLock(lease, ttl), inQueue(key, who)}
}

// noQueue returns a condition that holds if the named lock's queue is empty.
func noQueue(name string) []command.Condition {
	from, end := queueOf(name)
	return []command.Condition{{
		Target:   command.ModRevision,
		Relation: command.Equal,
		Space:    command.SpaceLocks,
		Key:      from,
		End:      end,
	}}
}

// enteredAt returns a condition that holds if a queue key was created at the given revision. If revision is 0, the
// condition holds if the key does not exist.
func enteredAt(key []byte, revision uint64) []command.Condition {
	return []command.Condition{{
		Target:   command.CreateRevision,
		Relation: command.Equal,
		Space:    command.SpaceLocks,
		Key:      key,
		Number:   revision,
	}}
}

// inQueue returns the operation that adds a key to its queue. The key belongs to the lease that the same command
// grants.
func inQueue(key, who string) command.Operation {
	return command.Operation{
		Op:      command.OpSet,
		Space:   command.SpaceLocks,
		Key:     []byte(key),
		Value:   []byte(who),
		Options: command.WithGranted,
	}
}

// grantLock returns the operation that grants or renews a lease for locks.
func grantLock(lease uint64, ttl time.Duration) command.Operation {
	return command.Operation{
		Op:     command.OpGrant,
		Space:  command.SpaceLocks,
		Lease:  lease,
		Number: uint64(ttl.Milliseconds()),
	}
}

// awaitTurn waits until a holder's key is the first in the named lock's queue, and returns the lock's token. limit is
// how long to wait for the lock. When limit has elapsed, awaitTurn asks the group whether the lock is still held,
// because this node may not have learned yet that the lock is free. reach is the timeout for that request. If the lock
// is still held, awaitTurn removes the key from the queue and fails with CodeLocked.
//
// leased is true if the holder has called LeaseLock. Such a holder's key stays in the queue after CodeLocked, and the
// holder may use another node for its next call. So nodeLocks.pass cannot hand the lock to it early: it acquires the
// lock only when all keys ahead of its own have been deleted.
func (l *nodeLocks) awaitTurn(
	ctx context.Context, id uint64, name string, limit, reach time.Duration, leased bool,
) (token uint64, _ *Error) {
	place := l.fsm.LocalPlace
	if leased {
		place = l.fsm.Place
	}
	key := []byte(keyIn(name, id))
	from, end := queueOf(name)

	// One deadlock check is enough. If another holder completes a cycle later, that holder's own check detects the
	// deadlock.
	deadlockCheck := time.NewTimer(deadlockTimeout)
	defer deadlockCheck.Stop()
	limitReached := time.NewTimer(limit)
	defer limitReached.Stop()

	for {
		first, created, aheadDeleted, ownDeleted := place(key, from, end)
		switch created {
		case 0: // the key is gone, for example because its lease has expired during the wait
			return 0, errLockLost(name)
		case first.CreateRevision():
			return created, nil
		}

		select {
		case <-aheadDeleted:
		case <-ownDeleted:
		case <-deadlockCheck.C:
			if l.inCycle(id, created) {
				return 0, errDeadlock(name, string(first.Value()))
			}
		case <-limitReached.C:
			if err := l.giveUp(ctx, key, &first, reach, leased); err != nil {
				return 0, err
			}
			limitReached.Reset(0) // first has left, but another waiter may have taken the lock
		case <-ctx.Done():
			return 0, l.errNotAcquired(name, l.proposer.errNotProposed(whyEnded(ctx)))
		case <-l.proposer.closing:
			return 0, errLockLost(name)
		}
	}
}

// giveUp is called when the wait limit has elapsed for the waiter that owns key. first is the first key in the same
// queue. giveUp returns CodeLocked if first still exists, and nil if first has been deleted. If this node is already
// deleting first, the lock has been released, so giveUp waits for the deletion.
func (l *nodeLocks) giveUp(
	ctx context.Context, key []byte, first *state.KeyValue, reach time.Duration, stays bool,
) *Error {
	ctx, cancel := context.WithTimeoutCause(ctx, reach, context.DeadlineExceeded)
	defer cancel()

	name, id := ownerOf(first.Key())
	if l.departure(name, id) != nil {
		if err := l.awaitLeaving(ctx, name); err != nil {
			return err
		}
	}

	t := command.Txn{If: enteredAt(first.Key(), first.CreateRevision())}
	if !stays {
		t.Then = []command.Operation{{Op: command.OpDelete, Space: command.SpaceLocks, Key: key}}
	}
	out, err := l.proposer.transact(ctx, command.SpaceLocks, &t)
	switch {
	case err != nil:
		return l.errNotAcquired(name, err)
	case out.Holds(0):
		return errLocked(name, string(first.Value()))
	}
	return nil
}

// first returns the first key in the named lock's queue. created is the revision at which the key of holder id was
// created, or 0 if that holder is not in the queue. The ahead channel is closed when the key directly ahead of the
// holder's key is deleted. The own channel is closed when the holder's key is deleted.
func (l *nodeLocks) first(name string, id uint64) (first state.KeyValue, created uint64, ahead, own <-chan struct{}) {
	from, end := queueOf(name)
	return l.fsm.Place([]byte(keyIn(name, id)), from, end)
}

// inCycle reports whether a holder has completed a deadlock cycle. since is the revision at which this holder began to
// wait. inCycle ignores waits that began later, so only the last holder to join a cycle fails.
func (l *nodeLocks) inCycle(id, since uint64) bool {
	all := l.fsm.Range(command.SpaceLocks, nil, []byte(ticketPath))

	places := 0
	suffix := []byte(keyIn("", id))
	for _, r := range all {
		if bytes.HasSuffix(r.Key(), suffix) {
			places++
		}
	}
	if places < 2 {
		return false // it holds no lock that another holder could wait for
	}

	return waitsForItself(id, lockWaits(all, since))
}

// lockWaits builds the wait-for graph. It maps each waiting holder to the holders that are directly ahead of it in a
// queue. The slice all contains the keys of all queues. Waits that began after the revision given by since are left
// out.
func lockWaits(all []*state.KeyValue, since uint64) map[uint64][]uint64 {
	queues := make(map[string][]*state.KeyValue)
	for _, r := range all {
		name, _ := ownerOf(r.Key())
		queues[name] = append(queues[name], r)
	}

	waitsFor := make(map[uint64][]uint64)
	for _, queue := range queues {
		slices.SortFunc(queue, func(a, b *state.KeyValue) int {
			return cmp.Compare(a.CreateRevision(), b.CreateRevision())
		})
		for i, r := range queue {
			if i > 0 && r.CreateRevision() <= since { // the holder ahead waits for all holders before it
				_, waits := ownerOf(r.Key())
				_, ahead := ownerOf(queue[i-1].Key())
				waitsFor[waits] = append(waitsFor[waits], ahead)
			}
		}
	}
	return waitsFor
}

// waitsForItself reports whether a chain of waits leads from a holder back to it.
func waitsForItself(id uint64, waitsFor map[uint64][]uint64) bool {
	seen := make(map[uint64]bool)
	for next := waitsFor[id]; len(next) > 0; {
		one := next[len(next)-1]
		next = next[:len(next)-1]
		if one == id {
			return true
		}
		if !seen[one] {
			seen[one] = true
			next = append(slices.Clip(next), waitsFor[one]...)
		}
	}
	return false
}

// errLocked returns the error for a lock that another holder has.
func errLocked(name, who string) *Error {
	return &Error{
		State:   CodeLocked,
		Message: fmt.Sprintf("could not obtain raftable lock %q", name),
		Detail:  "It is held by " + sqlstate.Printable(who) + ".",
		Hint:    "Try again, or wait longer.",
	}
}

// errNotAcquired returns the error for a lock request that has failed because of err, rather than because another
// holder has the lock.
func (l *nodeLocks) errNotAcquired(name string, err *Error) *Error {
	if err.Unknown() { // even if the command is applied, the client has no token
		err = l.proposer.errNotProposed(err.Err)
	}

	e := *err
	e.Detail = "You do not hold the lock."
	if errors.Is(e.Err, context.DeadlineExceeded) {
		e.Message = fmt.Sprintf("raftable lock %q was not acquired: the group did not respond in time", name)
		e.Hint = strings.TrimSpace("Try again. " + e.Hint)
	}
	return &e
}

func errDeadlock(name, who string) *Error {
	return &Error{
		State:   CodeDeadlock,
		Message: "deadlock detected",
		Hint:    "Acquire locks in the same order everywhere.",
		Detail: fmt.Sprintf("This transaction is waiting for raftable lock %q, held by %s, "+
			"which is waiting for this transaction.", name, sqlstate.Printable(who)),
	}
}

// errLocksLost is the cause of the errors that errLockLost returns.
var errLocksLost = errors.New("the holder has lost its locks")

func errLockLost(name string) *Error {
	what := "a raftable lock was lost"
	if name != "" {
		what = fmt.Sprintf("raftable lock %q was lost", name)
	}
	return errUnavailable(what, "This node could not reach the other nodes in time. Roll back, and retry the transaction.",
		errLocksLost)
}
