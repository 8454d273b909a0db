package cluster

import (
	"context"
	"encoding/binary"
	"time"

	"github.com/raftproxy/raftproxy/cluster/internal/command"
	"github.com/raftproxy/raftproxy/cluster/internal/state"
)

// LeaseInfo describes a lease of a KV.
type LeaseInfo struct {
	ID        uint64
	TTL, Left time.Duration
	Keys      [][]byte
	// Renewal identifies the last grant or renewal in the log, which may omit renewals for two seconds. Unlike Left, it
	// does not change when the group extends the lease after an election.
	Renewal uint64
}

// Grant creates a lease, whose duration must be between MinLease and MaxLease. It returns false if a lease with this ID
// exists.
func (kv *KV) Grant(ctx context.Context, id uint64, ttl time.Duration) (granted bool, revision uint64, err error) {
	grant := command.Operation{
		Op:      command.OpGrant,
		Space:   command.SpaceBytes,
		Lease:   id,
		Number:  uint64(ttl.Milliseconds()),
		Options: command.StaysEmpty,
	}
	r, err := kv.Commit(ctx, Txn{If: []Condition{LeaseExists(id)}, Else: []Operation{{grant}}})
	if err != nil {
		return false, 0, err
	}
	return !r.Succeeded(0), r.Revision, nil
}

// Revoke ends a lease and deletes its keys. It returns false if there is no such lease.
func (kv *KV) Revoke(ctx context.Context, id uint64) (revoked bool, revision uint64, err error) {
	revoke := command.Operation{Op: command.OpRevoke, Space: command.SpaceBytes, Lease: id}
	r, err := kv.Commit(ctx, Txn{If: []Condition{LeaseExists(id)}, Then: []Operation{{revoke}}})
	if err != nil {
		return false, 0, err
	}
	return r.Succeeded(0), r.Revision, nil
}

// Some clients renew their leases so often that, if every renewal were logged, the log would consist mostly of
// renewals. So a renewal is written to the log only if the lease's last logged renewal is older than unloggedRenewals.
// Other renewals are recorded only in the leader's memory. The following rules ensure that no lease ends too early:
//
//   - A new leader first extends all leases by unloggedRenewals, since it does not know the latest renewals.
//   - After an outage, all leases restart with their full duration: see noteOutage.
//   - A renewal succeeds only if the member that recorded it was still the leader at that moment.
//   - Under each leader, the first renewal of a lease is written to the log. If an earlier leader has proposed to end
//     the lease, that proposal then has no effect, because it refers to an older renewal.
//   - The renewal of an expired lease always goes through the log, since the leader may already have proposed to end
//     the lease.

// unloggedRenewals is the period after a logged renewal during which the leader records further renewals of that lease
// only in memory. If a client and the leader stop at the same time, the client's lease may last up to this much longer.
const unloggedRenewals = 2 * time.Second

// Renew makes a lease start again with its full duration, which it returns. It returns 0 if there is no such lease.
func (kv *KV) Renew(ctx context.Context, id uint64) (ttl time.Duration, err error) {
	if err := kv.ready.available(); err != nil {
		return 0, err
	}
	if ttl, _ := kv.askLeader(ctx, askRenew, id); ttl != 0 {
		return ttl, nil
	}

	renew := command.Operation{Op: command.OpGrant, Space: command.SpaceBytes, Lease: id}
	r, err := kv.Commit(ctx, Txn{If: []Condition{LeaseExists(id)}, Then: []Operation{{renew}}})
	if err != nil || !r.Succeeded(0) {
		return 0, err
	}
	if l := kv.fsm.LeaseWithoutKeys(command.SpaceBytes, id); l != nil {
		return l.TTL, nil
	}
	return 0, nil // it was revoked immediately afterwards
}

// Lease returns a lease, or nil if it does not exist.
func (kv *KV) Lease(ctx context.Context, id uint64) (*LeaseInfo, error) {
	return kv.lease(ctx, id, kv.fsm.Lease)
}

// LeaseWithoutKeys is like Lease, but leaves Keys empty, so its cost does not depend on their number.
func (kv *KV) LeaseWithoutKeys(ctx context.Context, id uint64) (*LeaseInfo, error) {
	return kv.lease(ctx, id, kv.fsm.LeaseWithoutKeys)
}

func (kv *KV) lease(
	ctx context.Context, id uint64, read func(command.Space, uint64) *state.LeaseInfo,
) (*LeaseInfo, error) {
	if err := kv.Barrier(ctx); err != nil {
		return nil, err
	}

	l := read(command.SpaceBytes, id)
	if l != nil {
		if ttl, left := kv.askLeader(ctx, askLeft, id); ttl != 0 {
			l.Left = left
		}
	}
	return (*LeaseInfo)(l), nil
}

// A question to the leader consists of one of these bytes, followed by a lease ID. The answer contains the lease's
// duration and its remaining time, both in milliseconds. The duration is 0 if the lease is unknown or cannot be
// renewed.
const (
	askRenew byte = 1
	askLeft  byte = 2
)

// leaseAskLimit is the timeout for a question to the leader. If a request to renew a lease times out, the renewal is
// written to the log instead.
const leaseAskLimit = time.Second

// askLeader asks the leader to renew a lease or to report its remaining time. It returns zero durations if it gets no
// usable answer.
func (kv *KV) askLeader(ctx context.Context, what byte, id uint64) (ttl, left time.Duration) {
	limited, cancel := context.WithTimeout(ctx, leaseAskLimit)
	defer cancel()
	answer, err := kv.proposer.raft.AskLeader(limited, binary.BigEndian.AppendUint64([]byte{what}, id))
	if err != nil || len(answer.Text) != 16 {
		return 0, 0
	}

	ttl = time.Duration(binary.BigEndian.Uint64(answer.Text)) * time.Millisecond
	left = time.Duration(binary.BigEndian.Uint64(answer.Text[8:])) * time.Millisecond
	if ttl != 0 && !answer.Current && kv.Barrier(limited) != nil {
		return 0, 0
	}
	return ttl, left
}

// answerLease runs on the leader, and answers a question that a member has sent with askLeader.
func (n *Node) answerLease(question []byte) []byte {
	answer := make([]byte, 16)
	if len(question) != 9 {
		return answer
	}

	now := time.Now()
	var mayRenew func(logged uint64) bool
	if question[0] == askRenew {
		mayRenew = func(logged uint64) bool { return now.Sub(n.raft.AddedAfter(logged)) <= unloggedRenewals }
	}

	ttl, left := n.fsm.LeaseTime(binary.BigEndian.Uint64(question[1:]), now, mayRenew)
	binary.BigEndian.PutUint64(answer, ttl)
	binary.BigEndian.PutUint64(answer[8:], left)
	return answer
}

// Leases returns the IDs of all leases.
func (kv *KV) Leases(ctx context.Context) (ids []uint64, err error) {
	if err := kv.Barrier(ctx); err != nil {
		return nil, err
	}
	return kv.fsm.Leases(command.SpaceBytes), nil
}
