package state

import (
	"testing"

	"github.com/raftproxy/raftproxy/cluster/internal/command"
)

// TestPlace checks Machine.Place, which returns a waiter's place in the queue of a lock. Deleting a lock key must wake
// the next waiter by closing its channel, and the machine must not keep the channels afterwards.
func TestPlace(t *testing.T) {
	m := newMachine(t, 1, 1)
	m.feed(command.Command{Kind: command.KindFeatureVersion, FeatureVersion: command.FeatureTransaction, Revision: 1000})
	seq := uint64(0)
	change := func(op command.Opcode, key string) {
		seq++
		m.feed(command.Command{
			Kind:   command.KindTransaction,
			Origin: originOf(1, 1),
			Seq:    seq,
			Low:    seq,
			Space:  command.SpaceLocks,
			Txn:    command.Txn{Then: []command.Operation{{Op: op, Space: command.SpaceLocks, Key: []byte(key)}}},
		})
	}

	change(command.OpSet, "b")
	change(command.OpSet, "a")
	first, made, ahead, own := m.Place([]byte("a"), []byte("a"), []byte("c"))
	if string(first.key) != "b" || made != 1002 {
		t.Fatalf("%q is first, and a was created at %d; want b and 1002", first.key, made)
	}

	change(command.OpDelete, "b")
	<-ahead
	change(command.OpDelete, "a")
	<-own
	if left := len(m.spaces.gone); left != 0 {
		t.Errorf("%d channels are left, want none", left)
	}
}

// spy lets a test look at the state in the middle of a batch of log entries. It calls its look function when the
// machine applies one of this process's transactions on SpaceBytes.
type spy struct {
	Calls
	look func()
}

func (s spy) Found(uint64, [][]*KeyValue) { s.look() }

// TestWritesVisibleBeforeRelease applies a holder's write and its release in one batch. The next holder does not wait
// for the end of the batch, and must find the write.
func TestWritesVisibleBeforeRelease(t *testing.T) {
	m := newMachine(t, 1, 1)
	m.feed(command.Command{Kind: command.KindFeatureVersion, FeatureVersion: command.FeatureTransaction, Revision: 1000})
	change := func(seq uint64, op command.Opcode, space command.Space) command.Command {
		return command.Command{Kind: command.KindTransaction, Origin: originOf(1, 1), Seq: seq, Low: seq, Space: space,
			Txn: command.Txn{Then: []command.Operation{{Op: op, Space: space, Key: []byte("a")}}}}
	}
	m.feed(change(1, command.OpSet, command.SpaceLocks))

	written := m.index + 1
	visible := uint64(0)
	m.calls = spy{m.calls, func() { visible = m.w.Applied() }}
	m.feed(change(2, command.OpSet, command.SpaceTable), change(3, command.OpDelete, command.SpaceLocks),
		change(4, command.OpSet, command.SpaceBytes))
	if visible < written {
		t.Errorf("after the release, readers see entry %d, but the write is entry %d", visible, written)
	}
}
