package command

import (
	"cmp"
	"math"
)

// Limits are the limits of the whole group. Entries of the log set them, and members check them when they apply
// commands. So a set is refused on all members or on none.
type Limits struct {
	// Quota limits the bytes that all keys take together: see Usage.
	Quota int64 `json:"quota"`
	// MaxValueSize is the size of the largest value, in bytes. 0 means that the group has no such limit, and each node
	// uses its own setting.
	MaxValueSize int64 `json:"max_value_size,omitempty"`
	// KVQuota limits the bytes that all keys of a KV take together. 0 means SpaceQuota.
	KVQuota int64 `json:"etcd_quota,omitempty"`
}

// Names of the limits.
const (
	LimitQuota        = "quota"
	LimitMaxValueSize = "max-value-size"
	LimitKVQuota      = "etcd-quota" // since version 6
)

// EffectiveKVQuota returns the quota of a KV.
func (l Limits) EffectiveKVQuota() int64 { return cmp.Or(l.KVQuota, SpaceQuota) }

// keyCost is the number of bytes that each key counts toward the quota, in addition to the lengths of the key and its
// value. keyCost is part of the command format, so it must stay the same even if the real memory overhead per key
// changes.
const keyCost = 64

// Holding returns the limits with quotas that are large enough for the given usage of the table and of a KV, so that
// restored keys fit. An operator may have set a quota that is lower than the usage.
func (l Limits) Holding(table, kv int64) Limits {
	l.Quota = max(l.Quota, table)
	if kv > l.EffectiveKVQuota() {
		l.KVQuota = kv
	}
	return l
}

// Usage returns the used part of the quota in bytes. keys is the number of keys, and bytes the total size of keys and
// values.
func Usage(keys, bytes uint64) int64 { return int64(bytes + keyCost*keys) }

// With returns the limits with one of them changed. It returns false if there is no such limit, or if the value is not
// allowed.
func (l Limits) With(name string, value uint64) (Limits, bool) {
	switch {
	case name == LimitQuota && value > 0 && value <= math.MaxInt64:
		l.Quota = int64(value)
	case name == LimitMaxValueSize && value > 0 && value <= MaxValue:
		l.MaxValueSize = int64(value)
	case name == LimitKVQuota && value > 0 && value <= math.MaxInt64:
		l.KVQuota = int64(value)
	default:
		return l, false
	}
	return l, true
}
