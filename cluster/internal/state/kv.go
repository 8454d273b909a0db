package state

import (
	"errors"
	"slices"

	"github.com/raftproxy/raftproxy/cluster/internal/command"
)

// The methods in this file read the keys of a KV. They see all changes of a transaction or none.

// Errors for revisions that a KV cannot return.
var (
	ErrCompacted      = errors.New("the revision has been compacted")
	ErrFutureRevision = errors.New("the revision is in the future")
)

// KVRead executes a transaction that changes nothing. found has the keys in the range of each operation.
func (f *Machine) KVRead(t *command.Txn) (out command.Outcome, found [][]*KeyValue) {
	s := f.spaces
	s.txn.RLock()
	defer s.txn.RUnlock()
	looked := 0
	for _, o := range t.Choose(f.holds, nil, &out, &looked) {
		found = append(found, slices.Clone(s.between(o.Space, o.Key, o.End)))
	}
	out.Revision = s.revision(command.SpaceBytes)
	return out, found
}

// KVRange returns the keys of a range at a revision or, if at is 0, now. It also returns the current revision.
func (f *Machine) KVRange(key, end []byte, at uint64) (found []*KeyValue, revision uint64, err error) {
	s := f.spaces
	s.txn.RLock()
	defer s.txn.RUnlock()
	revision = s.revision(command.SpaceBytes)
	found = slices.Clone(s.between(command.SpaceBytes, key, end))
	if at != 0 && at != revision {
		found, err = s.history.rewind(found, key, end, at, revision)
	}
	return found, revision, err
}

// KVRevisions returns the first revision whose changes are known, and the current one.
func (f *Machine) KVRevisions() (first, now uint64) {
	s := f.spaces
	s.txn.RLock()
	defer s.txn.RUnlock()
	return s.history.first, s.revision(command.SpaceBytes)
}

// KVChanges returns the changes from a revision on, and the current revision. more is closed when there are later
// changes. With ErrCompacted, revision is the first one whose changes are known.
func (f *Machine) KVChanges(from uint64) (events []Event, revision uint64, more <-chan struct{}, err error) {
	s := f.spaces
	s.txn.Lock()
	defer s.txn.Unlock()
	if from < s.history.first {
		return nil, s.history.first, nil, ErrCompacted
	}
	return s.history.since(from), s.revision(command.SpaceBytes), s.history.more.wait(), nil
}

// KVUsage returns the bytes that the keys take of their quota.
func (f *Machine) KVUsage() int64 { return f.spaces.kvUsage() }

// KVMemory returns the memory that the keys and their history take.
func (f *Machine) KVMemory() uint64 {
	s := f.spaces
	s.txn.RLock()
	defer s.txn.RUnlock()
	return uint64(s.kvUsage() + s.history.size)
}
