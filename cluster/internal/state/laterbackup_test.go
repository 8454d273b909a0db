package state

import (
	"bytes"
	"slices"
	"testing"
	"testing/iotest"

	"github.com/raftproxy/raftproxy/cluster/internal/command"
	"github.com/raftproxy/raftproxy/shm"
)

// TestBackupOfLaterFeatureVersion checks that the verification accepts an intact backup in a format that this version
// cannot read, but rejects a truncated or changed one.
func TestBackupOfLaterFeatureVersion(t *testing.T) {
	for _, version := range []uint64{command.KnownFeatureVersion + 1, 200} {
		checkLaterBackup(t, version)
	}
}

func checkLaterBackup(t *testing.T, version uint64) {
	t.Helper()
	var file bytes.Buffer
	group := groupState{members: command.NewMembership(nil), featureVersion: version, spaces: newSpaces()}
	entries := slices.Values([]shm.Entry{{Key: []byte("k"), Value: []byte("v"), Revision: 7}})
	err := writeSnapshot(&file, snapshotHead{revision: 7, count: 1}, entries, group, func() error { return nil })
	if err != nil {
		t.Fatal(err)
	}
	whole := file.Bytes()

	if _, err := ReadBackup(bytes.NewReader(whole), func(shm.Entry) error { return nil }); err == nil {
		t.Error("the backup can be restored")
	}
	keys, revision, err := CheckComplete(iotest.OneByteReader(bytes.NewReader(whole)))
	if keys != 1 || revision != 7 || err != nil {
		t.Errorf("feature version %d: got %d keys, revision %d, %v; want 1 key and revision 7", version, keys, revision, err)
	}

	for at := range whole {
		changed := bytes.Clone(whole)
		changed[at]++
		for _, damaged := range [][]byte{whole[:at], changed} {
			if _, _, err := CheckComplete(bytes.NewReader(damaged)); err == nil {
				t.Errorf("no error for %d bytes with damage at %d", len(damaged), at)
			}
		}
	}
}
