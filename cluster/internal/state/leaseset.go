package state

import (
	"cmp"
	"slices"
	"time"

	"github.com/tidwall/btree"
)

// instant is a time on the monotonic clock of this process. It needs a third of the memory of a time.Time.
type instant time.Duration

var epoch = time.Now()

func instantOf(t time.Time) instant { return instant(t.Sub(epoch)) }

// endOf returns the current time plus the given number of milliseconds.
func endOf(left uint64) instant {
	return instantOf(time.Now()) + instant(left)*instant(time.Millisecond)
}

// leaseSet holds the leases of one key space. There may be millions of leases, so they are stored in copy-on-write
// trees, which can be copied in constant time. To save memory, fields that only a few leases need are kept in separate
// maps.
type leaseSet struct {
	byID *btree.BTreeG[*lease]
	// Each lease is in one of these two queues, which are ordered by the time of expiry.
	plain, expiring  *btree.BTreeG[*lease]
	keyBytes         int64 // total length of lease.key
	expiringKeyBytes int64 // the part of keyBytes that belongs to expiring values
	// A new lease usually has the highest ID and the latest expiry time. The path hints avoid searching the trees for that
	// insertion point.
	idHint, queueHint btree.PathHint

	moreKeys map[uint64]map[string]struct{} // by ID: the keys other than lease.key
	// logged maps the ID of each KV lease to the expiry time that results from its last renewal in the log. See LeaseTime
	// for renewals that are not logged.
	logged map[uint64]instant
}

func endsBefore(a, b *lease) bool { return a.ends < b.ends || (a.ends == b.ends && a.id < b.id) }

func newLeaseSet() *leaseSet {
	return &leaseSet{
		byID:     btree.NewBTreeGOptions(func(a, b *lease) bool { return a.id < b.id }, btree.Options{NoLocks: true}),
		plain:    btree.NewBTreeGOptions(endsBefore, btree.Options{NoLocks: true}),
		expiring: btree.NewBTreeGOptions(endsBefore, btree.Options{NoLocks: true}),
		moreKeys: make(map[uint64]map[string]struct{}),
		logged:   make(map[uint64]instant),
	}
}

// clone returns a copy of s without the maps. For locking purposes, clone counts as a write to s, because making a
// copy-on-write copy also modifies the original trees.
func (s *leaseSet) clone() *leaseSet {
	return &leaseSet{
		byID: s.byID.Copy(), plain: s.plain.Copy(), expiring: s.expiring.Copy(),
		keyBytes: s.keyBytes, expiringKeyBytes: s.expiringKeyBytes,
	}
}

func (s *leaseSet) len() int { return s.byID.Len() }

func (s *leaseSet) ids() (all []uint64) {
	for l := range s.byID.Scan {
		all = append(all, l.id)
	}
	return all
}

// get returns a lease, or nil.
func (s *leaseSet) get(id uint64) *lease {
	if id == 0 { // most writes have no lease, and the search allocates
		return nil
	}
	switch newest, ok := s.byID.Max(); { // a write with a new lease asks for it before and after the grant
	case !ok || id > newest.id:
		return nil
	case id == newest.id:
		return newest
	}
	l, _ := s.byID.Get(&lease{id: id})
	return l
}

func (s *leaseSet) queue(expiring bool) *btree.BTreeG[*lease] {
	if expiring {
		return s.expiring
	}
	return s.plain
}

// set adds a lease, and returns the lease that it replaces, or nil.
func (s *leaseSet) set(l *lease) *lease {
	old, _ := s.byID.SetHint(l, &s.idHint)
	if old != nil {
		s.countKey(old, -1)
		if old.ends != l.ends || old.expiring != l.expiring {
			s.queue(old.expiring).DeleteHint(old, &s.queueHint)
		}
	}

	s.queue(l.expiring).SetHint(l, &s.queueHint)
	s.countKey(l, 1)
	return old
}

func (s *leaseSet) remove(l *lease) {
	s.byID.Delete(l)
	s.queue(l.expiring).Delete(l)
	s.countKey(l, -1)
	delete(s.moreKeys, l.id)
	delete(s.logged, l.id)
}

// countKey adds the length of a lease's key to keyBytes and, for an expiring value, to expiringKeyBytes. If sign is -1,
// it subtracts the length instead.
func (s *leaseSet) countKey(l *lease, sign int64) {
	s.keyBytes += sign * int64(len(l.key))
	if l.expiring {
		s.expiringKeyBytes += sign * int64(len(l.key))
	}
}

// setEnd changes the time at which a KV lease expires. It modifies the lease in place instead of replacing it in byID,
// because the state machine reads byID without a lock. Clones share the modified lease, so the ends field of a KV lease
// must not be read through a clone.
func (s *leaseSet) setEnd(l *lease, until instant) {
	if until != l.ends {
		s.queue(l.expiring).Delete(l)
		l.ends = until
		s.queue(l.expiring).Set(l)
	}
}

// replaceExpiring builds the queue of expiring values again, after their ends were modified in place.
func (s *leaseSet) replaceExpiring(all []*lease) {
	slices.SortFunc(all, func(a, b *lease) int { return cmp.Or(cmp.Compare(a.ends, b.ends), cmp.Compare(a.id, b.id)) })
	s.expiring.Clear()
	for _, l := range all {
		s.expiring.Load(l)
	}
}

// keys returns copies of the keys of a lease, in any order.
func (s *leaseSet) keys(l *lease) (all [][]byte) {
	if l.hasKey {
		all = append(all, []byte(l.key))
	}
	for key := range s.moreKeys[l.id] {
		all = append(all, []byte(key))
	}
	return all
}

// attach adds a key to the lease with the given ID. It does nothing if that lease does not exist.
func (s *leaseSet) attach(id uint64, key []byte) {
	switch l := s.get(id); {
	case l == nil, l.hasKey && l.key == string(key):
	case s.moreKeys[id] != nil:
		s.moreKeys[id][string(key)] = struct{}{}
	case l.hasKey:
		s.moreKeys[id] = map[string]struct{}{string(key): {}}
	default:
		next := *l
		next.key = string(key)
		next.hasKey = true
		s.set(&next)
	}
}

func byLease(a, b leasedKey) int { return cmp.Compare(a.lease, b.lease) }

// attachAll is like attach, but adds many keys in one pass. It modifies the leases in place, so s must not be shared
// yet.
func (s *leaseSet) attachAll(keys []leasedKey) {
	slices.SortFunc(keys, byLease)
	for l := range s.byID.Scan {
		for ; len(keys) > 0 && keys[0].lease <= l.id; keys = keys[1:] {
			switch k := keys[0]; {
			case k.lease < l.id: // its lease does not exist
			case l.hasKey:
				s.attach(l.id, []byte(k.key)) // this changes only moreKeys
			default:
				l.key = k.key
				l.hasKey = true
				s.countKey(l, 1)
			}
		}
	}
}

// detach removes a key from a lease, and reports whether no key is left.
func (s *leaseSet) detach(l *lease, key []byte) (empty bool) {
	if l.hasKey && l.key == string(key) {
		next := *l
		next.key = ""
		next.hasKey = false
		l = &next
		s.set(l)
	}

	delete(s.moreKeys[l.id], string(key))
	if len(s.moreKeys[l.id]) > 0 {
		return false
	}
	delete(s.moreKeys, l.id)
	return !l.hasKey
}
