package state

import (
	"bytes"
	"encoding/binary"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/raftproxy/raftproxy/cluster/internal/command"
)

// keyspace holds the keys of a key space other than the table. All changes of one log entry have the same
// revision.
type keyspace struct {
	revision uint64
	index    uint64      // index of the last log entry that has changed the keys
	records  []*KeyValue // ordered by key; records are replaced, never modified
	usage    int64
}

// spaces holds the leases of all key spaces, and the keys of those that are not in shared memory. Only the
// state machine modifies it. Other goroutines must hold mu while they read it.
type spaces struct {
	// txn is held while a transaction changes keys outside the table, so that readers see all of its changes or none.
	// A goroutine that needs both locks must lock txn first.
	txn     sync.RWMutex
	history kvHistory     // history of SpaceBytes; txn protects it
	applied atomic.Uint64 // readers see all transactions up to this index

	mu     sync.RWMutex
	leases [command.SpaceCount]map[uint64]*lease
	keys   [command.SpaceCount]keyspace
	// sum is a hash of all leases and keys, which depends only on the content.
	sum  uint64
	next time.Time                // no lease expires before this time
	gone map[string]chan struct{} // by lock key; closed when the key is deleted
	held map[string]heldKey       // by lock key; the locks that are held through this node
	// recorded is raised at the next change of the group's own records.
	recorded broadcast
}

func newSpaces() *spaces {
	s := &spaces{gone: make(map[string]chan struct{}), held: make(map[string]heldKey)}
	for i := range s.leases {
		s.leases[i] = make(map[uint64]*lease)
	}
	return s
}

func hashOf(r *KeyValue, space command.Space) uint64 {
	b := binary.AppendUvarint(nil, uint64(space))
	for _, n := range [...]uint64{r.revision, r.made, r.changes, r.lease, r.changed} {
		b = binary.AppendUvarint(b, n)
	}
	return xxhash.Sum64(append(command.AppendBytes(b, r.key), r.value...))
}

// hash returns a hash that is equal on all members after the same log entry. It is 0 before there is any key or
// lease.
func (s *spaces) hash() uint64 {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return s.sum
}

func (s *spaces) revision(space command.Space) uint64 { return s.keys[space].revision }

// between returns the records whose keys are >= key and < end. If end is empty, it returns only the record of key.
func (s *spaces) between(space command.Space, key, end []byte) []*KeyValue {
	k := &s.keys[space]
	i, found := k.find(key)
	if len(end) == 0 {
		if !found {
			return nil
		}
		return k.records[i : i+1]
	}
	if string(end) == command.NoEnd {
		return k.records[i:]
	}
	n, _ := k.find(end)
	return k.records[i:max(i, n)]
}

func (k *keyspace) find(key []byte) (int, bool) {
	return slices.BinarySearchFunc(k.records, key, func(r *KeyValue, key []byte) int { return bytes.Compare(r.key, key) })
}

// endTxn makes the changes of a transaction visible, and unlocks txn.
func (s *spaces) endTxn(index uint64) {
	if s.keys[command.SpaceBytes].index == index {
		s.history.more.raise()
	}
	s.applied.Store(index)
	s.txn.Unlock()
}

// kvUsage returns the bytes that the keys in SpaceBytes take of their quota.
func (s *spaces) kvUsage() int64 {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return s.keys[command.SpaceBytes].usage
}

// fit reports whether the quotas have room for more[i] additional bytes in each space i. kvQuota is the quota of
// SpaceBytes.
func (s *spaces) fit(more [command.SpaceCount]int64, kvQuota int64) bool {
	for i := range more {
		quota := int64(command.SpaceQuota)
		if command.Space(i) == command.SpaceBytes {
			quota = kvQuota
		}
		if more[i] > 0 && s.keys[i].usage+more[i] > quota {
			return false
		}
	}
	return true
}

// replace replaces all leases and keys by the content of a snapshot. keys has the lease ID of each leased key of the
// table.
func (s *spaces) replace(with *spaces, keys map[string]uint64) {
	s.txn.Lock()
	defer s.txn.Unlock()
	s.mu.Lock()
	defer s.mu.Unlock()
	s.history.more.raise()
	with.history.limit = s.history.limit
	s.history = with.history
	s.leases, s.keys, s.sum, s.next = with.leases, with.keys, with.sum, time.Time{}
	for space := range s.leases {
		for _, l := range s.leases[space] {
			l.keys, l.ends = make(map[string]struct{}), endOf(l.remaining)
			l.logged = l.ends
		}
		for _, r := range s.keys[space].records {
			s.attach(command.Space(space), r.lease, r.key)
		}
	}
	for key, id := range keys {
		s.attach(command.SpaceTable, id, []byte(key))
	}
	for _, gone := range s.gone {
		close(gone)
	}
	clear(s.gone)
	for key := range s.held {
		s.notifyIfGone(key)
	}
	s.recorded.raise()
}

// change sets a key, or deletes the keys of a range.
func (s *spaces) change(index uint64, o *command.Operation) {
	s.mu.Lock()
	defer s.mu.Unlock()
	k := &s.keys[o.Space]
	before := slices.Clone(s.between(o.Space, o.Key, o.End))
	if o.Op == command.OpDelete && len(before) == 0 {
		return
	}
	if k.index != index {
		k.index, k.revision = index, k.revision+1
	}
	if o.Space == command.SpaceRecords {
		defer s.recorded.raise()
	}
	for _, r := range before {
		i, _ := k.find(r.key)
		k.records = slices.Delete(k.records, i, i+1)
		k.usage -= command.Usage(1, uint64(len(r.key)+len(r.value)))
		s.sum -= hashOf(r, o.Space)
	}
	if o.Op == command.OpSet {
		r := &KeyValue{key: bytes.Clone(o.Key), value: bytes.Clone(o.Value), revision: k.revision, made: k.revision, changes: 1, lease: o.Lease, changed: o.Changed}
		if len(before) > 0 {
			old := before[0]
			r.made, r.changes = old.made, old.changes+1
			if o.Options&command.KeepLease != 0 {
				r.lease = old.lease
			}
			if o.Options&command.KeepValue != 0 {
				r.value = old.value
			}
		}
		s.insert(o.Space, r)
		if o.Space == command.SpaceBytes {
			e := Event{KV: r}
			if len(before) > 0 {
				e.Prev = before[0]
			}
			s.history.add(e)
		}
	}
	for _, r := range before {
		if o.Op == command.OpDelete && o.Space == command.SpaceBytes {
			s.history.add(Event{KV: &KeyValue{key: r.key, revision: k.revision}, Prev: r})
		}
		if o.Op == command.OpDelete || r.lease != o.Lease && o.Options&command.KeepLease == 0 {
			s.detach(o.Space, r.lease, r.key)
		}
		if o.Op != command.OpDelete || o.Space != command.SpaceLocks {
			continue
		}
		if gone := s.gone[string(r.key)]; gone != nil {
			close(gone)
			delete(s.gone, string(r.key))
		}
		s.notifyIfGone(string(r.key))
	}
}

// insert adds a record. There must be no record with the same key.
func (s *spaces) insert(space command.Space, r *KeyValue) {
	k := &s.keys[space]
	i, _ := k.find(r.key)
	k.records = slices.Insert(k.records, i, r)
	k.usage += command.Usage(1, uint64(len(r.key)+len(r.value)))
	s.sum += hashOf(r, space)
	s.attach(space, r.lease, r.key)
}

// raise raises the revisions of the key spaces that a new level adds to those of the level before to at least the given
// one. The table has a revision of its own.
func (s *spaces) raise(before, level, revision uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for i := command.SpaceTable + 1; i < command.SpaceCount; i++ {
		if since := i.Level(); before < since && since <= level {
			s.keys[i].revision = max(s.keys[i].revision, revision)
		}
	}
}

// clone returns a copy from which a snapshot is written. Its leases do not list their keys, since each key
// contains its lease.
func (s *spaces) clone() *spaces {
	s.txn.RLock()
	defer s.txn.RUnlock()
	s.mu.RLock()
	defer s.mu.RUnlock()
	c := newSpaces()
	c.keys, c.sum = s.keys, s.sum
	c.history.first, c.history.events = s.history.first, s.history.since(0)
	for i := range s.keys {
		c.keys[i].records = slices.Clone(s.keys[i].records)
		for id, l := range s.leases[i] {
			one := *l
			one.keys = nil
			c.leases[i][id] = &one
		}
	}
	return c
}
