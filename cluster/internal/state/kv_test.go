package state

import (
	"fmt"
	"sync"
	"testing"

	"github.com/raftproxy/raftproxy/cluster/internal/command"
)

// TestLargeReadsDoNotBlockApply holds up several reads of many keys, and deletes keys meanwhile. The deletes must not
// wait for the reads. Each read must then return exactly the keys that existed at the revision that it reports.
func TestLargeReadsDoNotBlockApply(t *testing.T) {
	const keys, deletes = 2 * FewKeys, 20
	m := newMachine(t, 1, 1)
	seq := uint64(0)
	m.feed(command.Command{Kind: command.KindFeatureVersion, FeatureVersion: command.KnownFeatureVersion})
	apply := func(ops ...command.Operation) {
		seq++
		m.feed(command.Command{
			Kind: command.KindTransaction, Origin: originOf(1, 1), Seq: seq, Low: seq, Txn: command.Txn{Then: ops},
		})
	}

	var sets []command.Operation
	for i := range keys {
		sets = append(sets, command.Operation{Op: command.OpSet, Space: command.SpaceBytes, Key: fmt.Append(nil, i)})
	}
	apply(sets...)
	_, filled := m.KVRevisions()

	check := func(found []*KeyValue, revision uint64) {
		if want := keys - int(revision-filled); len(found) != want {
			t.Errorf("%d keys at revision %d, want %d", len(found), revision, want)
		}
	}

	all := command.Operation{Op: command.OpRead, Space: command.SpaceBytes, Key: []byte{0}, End: []byte(command.NoEnd)}
	var reads sync.WaitGroup
	defer reads.Wait()
	m.spaces.visit(keys, func() {
		for i := range deletes {
			begun := make(chan struct{})
			reads.Go(func() {
				close(begun)
				if i%2 == 0 {
					found, revision, _ := m.KVRange(all.Key, all.End, 0)
					check(found, revision)
				} else {
					out, found := m.KVRead(&command.Txn{Then: []command.Operation{all}})
					check(found[0], out.Revision)
				}
			})
			<-begun
			apply(command.Operation{Op: command.OpDelete, Space: command.SpaceBytes, Key: sets[i].Key})
		}

		if found, _, _ := m.KVRange([]byte("999"), []byte("999a"), 0); len(found) != 1 {
			t.Errorf("a small read finds %d keys, want 1", len(found))
		}
	})
}
