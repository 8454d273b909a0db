package state

import (
	"testing"

	"github.com/raftproxy/raftproxy/cluster/internal/command"
)

// TestPlace checks that deleting a lock key wakes the key behind it, and leaves no channel.
func TestPlace(t *testing.T) {
	m := newMachine(t, 1, 1)
	m.feed(command.Command{Kind: command.KindLevel, Level: command.LevelTransaction, Revision: 1000})
	seq := uint64(0)
	change := func(op command.Opcode, key string) {
		seq++
		m.feed(command.Command{Kind: command.KindTransaction, Origin: originOf(1, 1), Seq: seq, Low: seq, Space: command.SpaceLocks,
			Txn: command.Txn{Then: []command.Operation{{Op: op, Space: command.SpaceLocks, Key: []byte(key)}}}})
	}
	change(command.OpSet, "b")
	change(command.OpSet, "a")
	first, made, ahead, own := m.Place([]byte("a"), []byte("a"), []byte("c"))
	if string(first.key) != "b" || made != 1002 {
		t.Fatalf("%q is first, and a was made at %d", first.key, made)
	}
	change(command.OpDelete, "b")
	<-ahead
	change(command.OpDelete, "a")
	<-own
	if left := len(m.spaces.gone); left != 0 {
		t.Errorf("%d channels are left", left)
	}
}
