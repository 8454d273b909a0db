package state

import (
	"testing"

	"github.com/raftproxy/raftproxy/cluster/internal/command"
	"github.com/raftproxy/raftproxy/cluster/internal/raft"
)

// TestTransactions checks the outcome of each kind of transaction.
func TestTransactions(t *testing.T) {
	m := newMachine(t, 1, 1)
	m.feed(command.Command{Kind: command.KindFeatureVersion, FeatureVersion: command.FeatureTransaction, Revision: 1000})
	seq := uint64(0)
	transact := func(space command.Space, tx command.Txn) command.Outcome {
		t.Helper()
		seq++
		m.feed(command.Command{
			Kind: command.KindTransaction, Origin: originOf(1, 1), Seq: seq, Low: 1, Time: 5, Space: space, Txn: tx,
		})
		if f := m.Fault(); f != nil {
			t.Fatal(f)
		}
		return m.sessions[originOf(1, 1)].outcomes[seq]
	}
	key := func(s string) []byte { return []byte(s) }

	for _, space := range []command.Space{command.SpaceLocks, command.SpaceBytes} {
		out := transact(space, command.Txn{
			Then: []command.Operation{
				{Op: command.OpGrant, Space: space, Lease: 7, Number: 5000},
				{Op: command.OpSet, Space: space, Key: key("a"), Value: key("1"), Lease: 7},
				{Op: command.OpSet, Space: space, Key: key("b"), Value: key("2")},
				{Op: command.OpSet, Space: space, Key: key("c"), Value: key("3"), Options: command.WithGranted},
			},
		})
		if out.Revision != 1001 || !out.Holds(0) {
			t.Fatalf("a grant and three sets: got %+v, want success at revision 1001", out)
		}

		for i, c := range []struct {
			command.Condition
			holds bool
		}{
			{command.Condition{Target: command.Value, Relation: command.Equal, Key: key("a"), Value: key("1")}, true},
			{command.Condition{Target: command.Value, Relation: command.Equal, Key: key("x"), Value: key("")}, false},
			{command.Condition{Target: command.Value, Relation: command.Less, Key: key("a"), End: key("c"), Value: key("3")},
				true},
			{command.Condition{Target: command.Value, Relation: command.Less, Key: key("a"), End: key("d"), Value: key("3")},
				false},
			{command.Condition{
				Target: command.Value, Relation: command.Less, Key: key("a"), End: key(command.NoEnd), Value: key("3"),
			}, false},
			{command.Condition{
				Target: command.Value, Relation: command.Greater, Key: key("b"), End: key(command.NoEnd), Value: key("1"),
			}, true},
			{command.Condition{Target: command.ModRevision, Relation: command.Equal, Key: key("b"), Number: 1001}, true},
			{command.Condition{Target: command.CreateRevision, Relation: command.Greater, Key: key("b"), Number: 1000}, true},
			{command.Condition{Target: command.CreateRevision, Relation: command.Equal, Key: key("d"), End: key("x")}, true},
			{command.Condition{Target: command.Version, Relation: command.NotEqual, Key: key("b"), Number: 1}, false},
			{command.Condition{Target: command.LeaseID, Relation: command.Equal, Key: key("c"), Number: 7}, true},
			{command.Condition{Target: command.TargetGranted, Relation: command.Equal, Number: 7}, true},
			{command.Condition{Target: command.TargetGranted, Relation: command.NotEqual, Number: 7}, false},
			{command.Condition{Target: command.TargetGranted, Relation: command.NotEqual, Number: 8}, true},
		} {
			c.Condition.Space = space
			if out := transact(space, command.Txn{If: []command.Condition{c.Condition}}); out.Holds(0) != c.holds {
				t.Errorf("condition %d in space %d holds: %v, want %v", i, space, !c.holds, c.holds)
			}
		}

		// The conditions of an inner transaction are checked before any operation runs. Its operations run at its
		// position among the outer operations.
		inner := command.Txn{
			If: []command.Condition{{
				Target: command.Value, Relation: command.Equal, Space: space, Key: key("a"), Value: key("1"),
			}},
			Then: []command.Operation{{
				Op: command.OpSet, Space: space, Key: key("a"), Value: key("3"), Options: command.KeepLease,
			}},
		}
		out = transact(space, command.Txn{
			If: []command.Condition{{Target: command.TargetGranted, Relation: command.Equal, Space: space, Number: 1}},
			Else: []command.Operation{
				{Op: command.OpSet, Space: space, Key: key("a"), Value: key("2"), Options: command.KeepLease},
				{Op: command.OpTransaction, Inner: &inner}, {
					Op: command.OpSet, Space: space, Key: key("b"), Options: command.KeepValue,
				},
			},
		})
		if out.Held != 2 || out.Revision != 1002 {
			t.Errorf("nested transactions: got %+v, want only the inner conditions to hold, and revision 1002", out)
		}

		a := m.spaces.keys[space].list(key("a"), nil)[0]
		if string(a.value) != "3" || a.changes != 3 || a.made != 1001 || a.revision != 1002 || a.lease != 7 {
			t.Errorf("key a: got %+v, want the value 3 in version 3, created at 1001, changed at 1002, with lease 7", a)
		}
		if b := m.spaces.keys[space].list(key("b"), nil)[0]; string(b.value) != "2" || b.changes != 2 {
			t.Errorf("key b: got %+v, want the value 2 in version 2", b)
		}

		// Revoking a lease deletes its keys. The revocation has no effect if it names another renewal than the lease's
		// latest.
		transact(space, command.Txn{Then: []command.Operation{{Op: command.OpRevoke, Space: space, Lease: 7, Renewal: 1}}})
		if all := m.spaces.keys[space].list(key("a"), key("z")); len(all) != 3 {
			t.Errorf("revoking another renewal leaves %d keys, want 3", len(all))
		}
		transact(space, command.Txn{Then: []command.Operation{{Op: command.OpRevoke, Space: space, Lease: 7}}})
		if all := m.spaces.keys[space].list(key("a"), key("z")); len(all) != 1 || string(all[0].key) != "b" {
			t.Errorf("revoking the lease leaves %d keys, want only b", len(all))
		}

		transact(space, command.Txn{
			Then: []command.Operation{{Op: command.OpDelete, Space: space, Key: key("a"), End: key(command.NoEnd)}},
		})

		// Each key space has a quota, into which only one of two large values fits.
		large := command.Operation{
			Op: command.OpSet, Space: space, Key: key("large"), Value: make([]byte, command.SpaceQuota/2),
		}
		more := large
		more.Key = key("more")
		if out := transact(space, command.Txn{Then: []command.Operation{large}}); out.Refused != command.NotRefused ||
			transact(space, command.Txn{Then: []command.Operation{more}}).Refused != command.ExceedsQuota {
			t.Error("the quota is not enforced")
		}
		if out := transact(space, command.Txn{Then: []command.Operation{large}}); out.Refused != command.NotRefused {
			t.Error("an existing key cannot be changed in a full space")
		}
		transact(space, command.Txn{Then: []command.Operation{{Op: command.OpDelete, Space: space, Key: key("large")}}})
	}

	if m.spaces.hash() != 0 {
		t.Errorf("the hash of empty spaces is %x, want 0", m.spaces.hash())
	}
}

// TestTransactionBeforeSessionEnd applies a transaction and the removal of the caller's member in one batch. The
// removal ends the member's Raft session, but the caller must still get the outcome of its transaction.
func TestTransactionBeforeSessionEnd(t *testing.T) {
	m := newMachine(t, 1, 1)
	w := m.sess.begin()
	set := command.Txn{
		If:   []command.Condition{{Target: command.ModRevision, Relation: command.Equal, Key: []byte("k")}},
		Then: []command.Operation{{Op: command.OpSet, Key: []byte("k"), Value: []byte("v")}},
	}

	m.feed(command.Command{Kind: command.KindFeatureVersion, FeatureVersion: command.FeatureTransaction, Revision: 1000},
		command.Command{Kind: command.KindTransaction, Origin: originOf(1, 1), Seq: w.seq, Low: 1, Txn: set},
		command.Command{Kind: command.KindRemoveMember, Member: memberWithID(1)})
	<-w.done
	if w.err != nil || !w.out.Holds(0) {
		t.Errorf("the caller got %+v, %v; want a transaction that succeeded", w.out, w.err)
	}
}

// TestFeatureVersionIsActivatedOnce checks that a feature version is activated only once. Several members may propose
// the activation at the same time, and the later proposals must change nothing.
func TestFeatureVersionIsActivatedOnce(t *testing.T) {
	m := newMachine(t, 1, 1)
	version := command.Command{
		Kind: command.KindFeatureVersion, FeatureVersion: command.FeatureTransaction, Revision: 1000,
	}
	m.index++
	if err := m.apply(&raft.Entry{Index: m.index, Cmd: command.Append(nil, &version)}); err != nil || m.changes.last != 0 {
		t.Errorf("listeners are told of revision %d before they can read it: %v", m.changes.last, err)
	}

	m.feed(set(1, 1, 1, "k", "v"))
	version.Revision = 2000
	m.feed(version)
	at := m.w.Stats().Revision
	if at != 1001 || m.changes.buffers[0].since != 1000 || m.spaces.revision(command.SpaceLocks) != 1000 {
		t.Errorf("the revision is %d, changes are known from %d on; want 1001 and 1000", at, m.changes.buffers[0].since)
	}
}
