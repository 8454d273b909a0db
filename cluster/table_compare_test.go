package cluster

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/raftproxy/raftproxy/cluster/internal/state"
)

// TestTableDiffers makes one member write a different value than the others.
func TestTableDiffers(t *testing.T) {
	t.Parallel()
	simulate(t, testTableDiffers)
}

func testTableDiffers(t *testing.T) {
	g := startGroup(t, 3, func(c *Config) {
		if c.Number == 3 {
			c.test.written = func(value []byte) []byte { return bytes.ReplaceAll(value, []byte("right"), []byte("wrong")) }
		}
	})
	mustSet(t, g.nodes[1], "k", "the same")
	for i := range 2 * state.StateStride {
		if i%100 == 0 {
			mustSet(t, g.nodes[1], fmt.Sprint(i), "the same")
		}
	}

	since := time.Now()
	for _, n := range g.nodes {
		for _, other := range g.nodes {
			poll(t, "all members know the hashes of each other's tables", func() error {
				if peer, _ := n.peers.get(other.id); other != n && !peer.at.After(since) {
					return errors.New("not yet")
				}
				return nil
			})
		}
	}
	for _, n := range g.nodes { // no member reports a difference yet
		if s := n.Status(); len(s.Differs) > 0 || !s.Ready {
			t.Fatalf("member %d reports that its table differs from those of %v", s.Number, s.Differs)
		}
	}

	mustSet(t, g.nodes[1], "k", "right")
	want := map[uint64][]uint64{1: {3}, 2: {3}, 3: {1, 2}}
	for number, n := range g.nodes {
		poll(t, "the difference is found", func() error {
			if s := n.Status(); !slices.Equal(s.Differs, want[number]) || s.Ready != (number != 3) {
				return fmt.Errorf("member %d: %v, %s", number, s.Differs, s.ReadyReason)
			}
			return nil
		})
	}
}

// TestTransferAndRemove transfers the leadership, and removes members until one is left.
func TestTransferAndRemove(t *testing.T) {
	t.Parallel()
	simulate(t, testTransferAndRemove)
}

func testTransferAndRemove(t *testing.T) {
	g := startGroup(t, 3, nil)
	mustSet(t, g.nodes[1], "k", "v")

	for _, target := range []uint64{2, 3, 1} {
		if err := g.nodes[2].Lead(patient(t), target); err != nil {
			t.Fatal(err)
		}
		if leader := g.leader(); leader != target {
			t.Errorf("%d leads instead of %d", leader, target)
		}
	}
	if err := g.nodes[1].Lead(within(t, time.Second), 7); err == nil {
		t.Error("the leadership was transferred to a member that does not exist")
	}

	g.stop(3)
	wantWords(t, g.nodes[1].RemoveMember(patient(t), 2), "without member 2", "1 of 2")
	if err := g.nodes[2].RemoveMember(patient(t), 3); err != nil {
		t.Fatal(err)
	}
	mustSet(t, g.nodes[1], "k", "w")

	if err := g.nodes[2].RemoveMember(patient(t), 1); err != nil { // the leader
		t.Fatal(err)
	}
	awaitReason(t, g.nodes[1], "which was removed from the group")
	mustSet(t, g.nodes[2], "k", "x")
	if err := g.nodes[2].RemoveMember(patient(t), 2); err == nil {
		t.Error("the last one was removed")
	}
	if s := g.nodes[2].Status(); len(s.Members) != 1 {
		t.Errorf("the members are %+v, want only member 2", s.Members)
	}
}

// TestSharedReads checks that reads that begin while a request to the leader is under way do not use its response.
// They share the next request.
func TestSharedReads(t *testing.T) {
	t.Parallel()
	synctest.Test(t, testSharedReads)
}

func testSharedReads(t *testing.T) {
	var s sharedReads
	asked := make(chan chan *Error, 10)
	ask := func(ctx context.Context) *Error {
		answer := make(chan *Error)
		asked <- answer
		select {
		case err := <-answer:
			return err
		case <-ctx.Done():
			return errNotReady(errors.New("given up"))
		}
	}

	join := func() *sharedRead { return s.join(ask) }
	first := join()
	<-asked
	second, third := join(), join()
	if second == first || second != third {
		t.Fatal("a read shares a request that was sent before it")
	}

	s.leave(first)
	<-first.done // canceled, since no read waits for it
	two := <-asked
	fourth := join()
	s.leave(fourth) // before its request is sent
	fifth := join()
	if fifth == fourth {
		t.Fatal("a read shares a canceled request")
	}

	two <- nil
	<-second.done
	(<-asked) <- errNotReady(errors.New("no"))
	<-fifth.done
	if second.err != nil || fifth.err == nil {
		t.Errorf("the two requests returned %v and %v, want nil and an error", second.err, fifth.err)
	}

	for _, r := range []*sharedRead{second, third, fifth} {
		s.leave(r)
	}
	synctest.Wait()
	if s.asking || s.next != nil {
		t.Error("a request is left")
	}
}
