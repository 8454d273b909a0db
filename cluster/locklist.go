package cluster

import (
	"cmp"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/raftproxy/raftproxy/cluster/internal/command"
	"github.com/raftproxy/raftproxy/cluster/internal/state"
	"github.com/raftproxy/raftproxy/internal/holder"
)

// LockList has the locks and the leases of the group. Its slices are never nil.
type LockList struct {
	Locks  []LockStatus  `json:"locks"`  // ordered by name
	Leases []LeaseStatus `json:"leases"` // ordered by key
	// OmittedLocks and OmittedLeases count the entries that exceed the limit of BusiestLocks.
	OmittedLocks  int `json:"omitted_locks,omitempty"`
	OmittedLeases int `json:"omitted_leases,omitempty"`
	// OmittedCounters is the number of counters among the omitted leases.
	OmittedCounters int `json:"omitted_counters,omitempty"`
	// MayBeOutdated is set if this node knows no leader, so that it does not learn of changes.
	MayBeOutdated bool `json:"may_be_outdated,omitempty"`
}

// LockStatus describes a lock and its holder.
type LockStatus struct {
	Name string `json:"name"`
	LockRequest
	Waiters []LockRequest `json:"waiters"` // in the order in which they will acquire the lock
	// OmittedWaiters counts the waiters that exceed the limit of BusiestLocks.
	OmittedWaiters int `json:"omitted_waiters,omitempty"`
}

// LockRequest describes a client that holds a lock or waits for it.
type LockRequest struct {
	Holder string `json:"holder"`
	// Node is the number of the member that the client is connected to, or 0 for a caller of LeaseLock.
	Node uint64 `json:"node"`
	// BackendPID is the process ID of an SQL client's backend in PostgreSQL, or 0.
	BackendPID uint32 `json:"backend_pid,omitempty"`
	// AgeSeconds is the time since the client requested the lock. It compares the clocks of two members.
	AgeSeconds float64 `json:"age_seconds"`
}

// LeaseStatus describes the lease of a key of the table.
type LeaseStatus struct {
	Key              string  `json:"key"`
	RemainingSeconds float64 `json:"remaining_seconds"` // by this node's clock; the leader decides when a lease expires
	TTLSeconds       float64 `json:"ttl_seconds"`
	Holder           string  `json:"holder"` // the first 200 bytes of the key's value
	// Counter is set if an addition has created the key, unless the group still had members of an earlier version.
	Counter bool `json:"counter,omitempty"`
}

// maxLeaseHolder limits LeaseStatus.Holder, in bytes.
const maxLeaseHolder = 200

// throughMember separates the description of a holder from the number of its member, in the value of a key in a queue.
const throughMember = ", through member "

// Locks lists the locks and leases in this node's replica. The queues are replicated, so the list includes the clients
// of all members, and Locks needs no other member. It fails under the same conditions as Get.
func (n *Node) Locks() (LockList, error) {
	list, err := n.BusiestLocks(math.MaxInt)
	slices.SortFunc(list.Locks, func(a, b LockStatus) int { return strings.Compare(a.Name, b.Name) })
	return list, err
}

// BusiestLocks is like Locks, but returns at most limit locks, waiters of each lock, and leases. The locks with the
// most waiters come first, and among these the oldest. Counters are omitted first, and have no Holder.
func (n *Node) BusiestLocks(limit int) (LockList, error) {
	if err := n.ready.readable(); err != nil {
		return LockList{}, err
	}
	leader, _ := n.knownLeader()
	list := LockList{MayBeOutdated: leader == 0}
	list.Locks, list.OmittedLocks = firstOf(listLocks(n.fsm), limit)
	for i := range list.Locks {
		l := &list.Locks[i]
		l.Waiters, l.OmittedWaiters = firstOf(l.Waiters, limit)
	}
	list.addLeases(n.fsm, limit)
	var buffer []byte
	for i := range list.Leases {
		if list.Leases[i].Counter && limit < math.MaxInt {
			continue
		}
		value, found, err := n.Get(buffer[:0], []byte(list.Leases[i].Key))
		if err != nil {
			return LockList{}, err
		}
		if found {
			list.Leases[i].Holder = strings.ToValidUTF8(string(value[:min(len(value), maxLeaseHolder)]), "")
			buffer = value
		}
	}
	return list, nil
}

// firstOf returns the first limit elements of all, and the number of the remaining elements.
func firstOf[T any](all []T, limit int) (first []T, omitted int) {
	n := min(len(all), max(0, limit))
	return all[:n], len(all) - n
}

func listLocks(fsm *state.Machine) []LockStatus {
	keys, now := fsm.Range(command.SpaceLocks, nil, []byte(command.NoEnd)), time.Now()
	slices.SortFunc(keys, func(a, b *state.KeyValue) int { return cmp.Compare(a.CreateRevision(), b.CreateRevision()) })
	queues := make(map[string][]LockRequest)
	for _, key := range keys {
		name, _ := ownerOf(key.Key())
		queues[name] = append(queues[name], requestOf(name, key, now))
	}
	locks := make([]LockStatus, 0, len(queues))
	for name, queue := range queues {
		locks = append(locks, LockStatus{Name: name, LockRequest: queue[0], Waiters: queue[1:]})
	}
	slices.SortFunc(locks, func(a, b LockStatus) int {
		return cmp.Or(cmp.Compare(len(b.Waiters), len(a.Waiters)), cmp.Compare(b.AgeSeconds, a.AgeSeconds),
			strings.Compare(a.Name, b.Name))
	})
	return locks
}

// requestOf describes a key in the queue of a name.
func requestOf(name string, key *state.KeyValue, now time.Time) LockRequest {
	requested := time.UnixMicro(int64(state.ChangeTime(key)))
	r := LockRequest{Holder: string(key.Value()), AgeSeconds: secondsOf(now.Sub(requested))}
	if _, _, lease := leasedPlace(name, r.Holder); lease == key.Lease() {
		return r // the client has chosen the whole description
	}
	if i := strings.LastIndex(r.Holder, throughMember); i >= 0 {
		r.Node, _ = strconv.ParseUint(r.Holder[i+len(throughMember):], 10, 64)
		r.Holder, r.BackendPID = holder.CutBackend(r.Holder[:i])
	}
	return r
}

func (list *LockList) addLeases(fsm *state.Machine, limit int) {
	keys, leases, counters := fsm.ExpiringKeys(limit)
	list.OmittedLeases, list.OmittedCounters = leases+counters, counters
	list.Leases = make([]LeaseStatus, len(keys))
	for i, k := range keys {
		list.Leases[i] = LeaseStatus{
			Key: k.Key, RemainingSeconds: secondsOf(k.Left), TTLSeconds: secondsOf(k.TTL), Counter: k.Counter,
		}
	}
}

// secondsOf returns a duration in seconds with three decimals, or 0 if it is negative.
func secondsOf(d time.Duration) float64 { return float64(max(0, d.Milliseconds())) / 1000 }
