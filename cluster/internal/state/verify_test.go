package state

import (
	"bytes"
	"errors"
	"testing"

	"github.com/raftproxy/raftproxy/cluster/internal/command"
	"github.com/raftproxy/raftproxy/shm"
)

// TestVerification changes a state in memory, as a bug might. Its snapshot and its backup have valid checksums, but
// must fail their verification.
func TestVerification(t *testing.T) {
	for name, damage := range map[string]func(*machine) (repair func()){
		"a key of a KV": func(m *machine) func() {
			r := m.spaces.keys[command.SpaceBytes].get([]byte("a"))
			r.value[0]++
			return func() { r.value[0]-- }
		},
		"the order of the keys": func(m *machine) func() {
			r := m.spaces.keys[command.SpaceBytes].get([]byte("a"))
			r.key[0] = 'z'
			return func() { r.key[0] = 'a' }
		},
		"a value of the table": func(m *machine) func() {
			e, _ := m.w.Get([]byte("k"))
			e.Value[0]++
			return func() { e.Value[0]-- }
		},
	} {
		t.Run(name, func(t *testing.T) {
			m := newMachine(t, 1, 1)
			kv := command.Command{
				Kind:   command.KindTransaction,
				Origin: originOf(1, 1),
				Seq:    2,
				Low:    1,
				Txn: command.Txn{Then: []command.Operation{
					{Op: command.OpSet, Space: command.SpaceBytes, Key: []byte("a"), Value: []byte("1")},
					{Op: command.OpSet, Space: command.SpaceBytes, Key: []byte("b"), Value: []byte("2")},
				}},
			}
			m.feed(command.Command{Kind: command.KindFeatureVersion, FeatureVersion: command.KnownFeatureVersion},
				set(1, 1, 1, "k", "v"), kv)

			repair := damage(m)
			if err := m.VerifySnapshot(bytes.NewReader(m.snapshot())); !errors.Is(err, errSnapshotDamaged) ||
				m.SnapshotFault() == nil {
				t.Errorf("verifying the snapshot: got %v, want errSnapshotDamaged and a fault", err)
			}

			var backup bytes.Buffer
			err := m.WriteBackup(&backup, t.Context().Err)
			if !errors.Is(err, errSnapshotDamaged) {
				t.Errorf("writing the backup: got %v, want errSnapshotDamaged", err)
			}
			if _, err := ReadBackup(&backup, func(shm.Entry) error { return nil }); err == nil {
				t.Error("the output of the failed backup can be restored")
			}

			repair()
			if err := m.VerifySnapshot(bytes.NewReader(m.snapshot())); err != nil || m.SnapshotFault() != nil {
				t.Errorf("after the repair: got %v and the fault %v, want neither", err, m.SnapshotFault())
			}
		})
	}
}
