package command

// Space identifies a key space. Each key space has its own revisions, leases and quota, so that locks keep
// working when users have filled the table.
type Space uint64

// The key spaces.
const (
	SpaceTable   Space = iota // raftable(), in shared memory
	SpaceLocks                // the queues of locks, and the tickets of commits
	SpaceBytes                // keys and values of arbitrary bytes, for interfaces other than SQL
	SpaceRecords              // the group's own records
	SpaceCount
)

// FeatureVersion returns the feature version from which on a key space exists. Before that, no snapshot may mention it.
func (s Space) FeatureVersion() uint64 {
	if s == SpaceRecords {
		return FeatureRecords
	}
	return FeatureTransaction
}

// SpaceQuota is the quota of each key space except the table, which has its own quota. It is part of the
// command format.
const SpaceQuota = 64 << 20

// NoEnd is the end of a range without an upper bound. No other range needs this end, since only the empty key
// is less than it.
const NoEnd = "\x00"

// InRange reports whether key is in the range from first up to, but not including, end: see Txn.
func InRange(key, first, end []byte) bool {
	if len(end) == 0 {
		return string(key) == string(first)
	}
	return string(key) >= string(first) && (string(end) == NoEnd || string(key) < string(end))
}
