package cluster

import (
	"context"
	"fmt"
	"iter"
	"math"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/raftproxy/raftproxy/cluster/internal/command"
	"github.com/raftproxy/raftproxy/cluster/internal/state"
	"github.com/raftproxy/raftproxy/internal/sqlstate"
)

// A cache is a prefix under which expiring values may be evicted. Each cache has a record, whose key is cachesPath and
// the prefix. room_eviction.go uses them.

const cachesPath = "caches/"

// The range of keys that begin with cachesPath.
var cachesBegin, cachesEnd = []byte(cachesPath), []byte("caches0")

// Cache describes the expiring values under a prefix, which the group may evict.
type Cache struct {
	Prefix string `json:"prefix"`
	Keys   int64  `json:"keys"`
	Bytes  int64  `json:"bytes"` // size of the keys and values
}

// caches is the state of a table's caches in this process.
type caches struct {
	evictions atomic.Uint64 // values that this node has evicted as the leader
	// starvedTerm is the term in which this node's last eviction has ended at the floors, or 0 if there is room again.
	starvedTerm atomic.Uint64
	evictedAt   map[evictionCause]time.Time // only the running eviction uses it

	mu     sync.Mutex // held during a survey
	latest survey
}

// prefixes are the prefixes of the caches.
type prefixes []string

func prefixesOf(records []*state.KeyValue) (all prefixes) {
	for _, one := range records {
		all = append(all, string(one.Key()[len(cachesPath):]))
	}
	return all
}

func (all prefixes) cover(key string) bool {
	return slices.ContainsFunc(all, func(prefix string) bool { return strings.HasPrefix(key, prefix) })
}

func (t *table) hasCache() bool { return t.fsm.Any(command.SpaceRecords, cachesBegin, cachesEnd) }

func (t *table) cacheRecords() []*state.KeyValue {
	return t.fsm.Range(command.SpaceRecords, cachesBegin, cachesEnd)
}

// AddCache lets the group evict the expiring values under a prefix, and describes them. It fails with an *Error.
func (n *Node) AddCache(ctx context.Context, prefix string) (Cache, error) {
	if err := n.cfg.checkKey([]byte(prefix)); err != nil {
		return Cache{}, err
	}
	if !strings.HasSuffix(prefix, "/") {
		return Cache{}, &Error{
			State:   sqlstate.InvalidParameterValue,
			Message: fmt.Sprintf("the prefix %q does not end with /", prefix),
			Detail:  noCacheChanged,
			Hint:    "Use a prefix such as cache/, which cannot match other keys by accident.",
		}
	}

	// The survey precedes the record, after which the eviction may begin at once.
	if err := n.ready.available(); err != nil {
		return Cache{}, err
	}
	if err := n.proposer.barrier(ctx); err != nil {
		return Cache{}, errNoCacheChanged(err)
	}
	found := n.table.surveyNow(prefixes{prefix}).caches[0]

	add := command.Operation{Op: command.OpSet, Space: command.SpaceRecords, Key: []byte(cachesPath + prefix)}
	if _, err := n.proposer.transact(ctx, command.SpaceRecords, &command.Txn{Then: []command.Operation{add}}); err != nil {
		return Cache{}, err
	}
	n.log.Info().Str("prefix", prefix).Msg("cache added")
	return found, nil
}

// RemoveCache undoes AddCache, and deletes no value. When it returns, nothing more is evicted because of this prefix.
// It fails with an *Error, also if there is no such cache.
func (n *Node) RemoveCache(ctx context.Context, prefix string) error {
	if err := n.cfg.checkKey([]byte(prefix)); err != nil {
		return err
	}
	if err := n.ready.available(); err != nil {
		return err
	}

	key := []byte(cachesPath + prefix)
	out, err := n.proposer.transact(ctx, command.SpaceRecords, &command.Txn{
		If: []command.Condition{
			{Target: command.ModRevision, Relation: command.NotEqual, Space: command.SpaceRecords, Key: key},
		},
		Then: []command.Operation{{Op: command.OpDelete, Space: command.SpaceRecords, Key: key}},
	})
	if err != nil {
		return err
	}
	if !out.Holds(0) {
		return &Error{
			State:   sqlstate.InvalidParameterValue,
			Message: fmt.Sprintf("there is no cache with the prefix %q", prefix),
			Detail:  noCacheChanged,
			Hint:    "Run raftproxy cache to list the prefixes.",
		}
	}
	n.log.Info().Str("prefix", prefix).Msg("cache removed")
	return nil
}

const noCacheChanged = "No cache was changed."

func errNoCacheChanged(cause *Error) *Error {
	e := *cause
	e.Detail = noCacheChanged
	return &e
}

// Caches returns the caches in this node's replica, in the order of their prefixes. It fails like Get.
//
// Counting takes about a second for a million expiring keys. A result is reused for twenty times as long as it took.
func (n *Node) Caches() ([]Cache, error) {
	if err := n.ready.readable(); err != nil {
		return nil, err
	}
	return slices.Clone(n.table.survey(math.Inf(1)).caches), nil
}

// A survey has the sizes of the cached values.
type survey struct {
	prefixes   prefixes
	caches     []Cache // for each prefix; a key counts for each prefix that it has
	classes    [classes]footprint
	used       float64 // fraction of the fullest budget
	memory     int64   // used bytes of the memory budget
	validUntil time.Time
}

// evictable returns the bytes of a budget that the classes take above their floors.
func (s *survey) evictable(b budget) (total int64) {
	for class, size := range s.classes {
		total += max(0, b.cost(size)-b.percent(classFloors[class]))
	}
	return total
}

// restFactor relates a pause to the time of the search before it, so that searches use a twentieth of a core.
const restFactor = 20

// survey returns a recent survey of all caches, since which the used fraction has changed by at most tolerance.
func (t *table) survey(tolerance float64) survey {
	all := prefixesOf(t.cacheRecords())
	c := &t.caches
	c.mu.Lock()
	defer c.mu.Unlock()
	change := math.Abs(t.capacity.fullest().fraction() - c.latest.used)
	isRecent := time.Now().Before(c.latest.validUntil) && change <= tolerance
	if !isRecent || !slices.Equal(all, c.latest.prefixes) {
		c.latest = t.surveyNow(all)
	}
	return c.latest
}

func (t *table) surveyNow(all prefixes) survey {
	began := time.Now()
	_, memory, _ := t.capacity.budgets()
	s := survey{prefixes: all, memory: memory.used, used: t.capacity.fullest().fraction()}
	for _, prefix := range all {
		s.caches = append(s.caches, Cache{Prefix: prefix})
	}

	for lease, size := range t.cachedValues(all) {
		class := classOf(size)
		s.classes[class] = s.classes[class].plus(size)
		for i := range s.caches {
			if c := &s.caches[i]; strings.HasPrefix(lease.Key, c.Prefix) {
				c.Keys++
				c.Bytes += size.keyBytes + size.valueBytes
			}
		}
	}
	s.validUntil = time.Now().Add(restFactor * time.Since(began))
	return s
}

// cachedValues yields the leases and the sizes of the expiring values under the prefixes, the oldest first.
func (t *table) cachedValues(all prefixes) iter.Seq2[state.ExpiringLease, footprint] {
	return func(yield func(state.ExpiringLease, footprint) bool) {
		if len(all) == 0 {
			return
		}
		var key []byte
		for lease := range t.fsm.OldestExpiring() {
			if !all.cover(lease.Key) {
				continue
			}
			key = append(key[:0], lease.Key...)
			if !yield(lease, footprint{1, int64(len(key)), int64(t.Length(key))}) {
				return
			}
		}
	}
}
