package etcd

import (
	"bytes"
	"fmt"
	"testing"
	"time"

	"github.com/raftproxy/raftproxy/internal/etcd/pb"
	"github.com/raftproxy/raftproxy/internal/testing/simnet"
)

// keysOf returns the types and keys of events.
func keysOf(events []*pb.Event) string {
	var text bytes.Buffer
	for _, e := range events {
		fmt.Fprintf(&text, "%v %s ", e.Type, e.Kv.Key)
	}
	return text.String()
}

// TestWatches has several watches on one stream.
func TestWatches(t *testing.T) {
	t.Parallel()
	simulate(t, testWatches)
}

func testWatches(t *testing.T, network *simnet.Network) {
	c := startMember(t, network).grpc(t)
	before := put(t, c, "a", "1")
	s := c.watch(t, &pb.WatchCreateRequest{Key: []byte("a"), RangeEnd: []byte("c")})
	for _, test := range []struct {
		request *pb.WatchCreateRequest
		id      int64
		refusal string
	}{
		{&pb.WatchCreateRequest{Key: []byte("b"), WatchId: 7}, 7, ""},
		{&pb.WatchCreateRequest{Key: []byte("b"), WatchId: 7}, noWatch, "mvcc: duplicate watch ID provided on the WatchStream"},
		{&pb.WatchCreateRequest{Key: []byte("b"), RangeEnd: []byte("a")}, noWatch, "mvcc: watcher range is empty"},
		{&pb.WatchCreateRequest{Key: []byte("b"), StartRevision: -1}, noWatch, errCompacted.text},
		{&pb.WatchCreateRequest{Key: []byte("a"), StartRevision: before, PrevKv: true}, 1, ""},
	} {
		s.send(create(test.request))
		if r := s.next(); !r.Created || r.WatchId != test.id || r.Canceled != (test.refusal != "") || r.CancelReason != test.refusal {
			t.Errorf("%v: %v", test.request, r)
		}
	}
	if r := s.next(); r.WatchId != 1 || keysOf(r.Events) != "PUT a " || r.Events[0].PrevKv != nil {
		t.Errorf("the past change: %v", r)
	}
	last := put(t, c, "b", "1")
	got := make(map[int64]string)
	for range 2 {
		r := s.next()
		got[r.WatchId] += keysOf(r.Events)
		if r.Header.Revision < last {
			t.Errorf("revision %d after a change at %d", r.Header.Revision, last)
		}
	}
	if len(got) != 2 || got[0] != "PUT b " || got[7] != "PUT b " {
		t.Errorf("events by watch: %v", got)
	}
	for _, id := range []int64{7, 7, 0} { // the second one does not exist any more, and gets no response
		s.send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CancelRequest{CancelRequest: &pb.WatchCancelRequest{WatchId: id}}})
	}
	for _, id := range []int64{7, 0} {
		if r := s.next(); r.WatchId != id || !r.Canceled || r.CancelReason != "" {
			t.Errorf("canceling %d: %v", id, r)
		}
	}
	put(t, c, "b", "2")
	last = put(t, c, "c", "1")
	s.send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}}})
	if r := s.next(); r.WatchId != noWatch || len(r.Events) > 0 || r.Header.Revision != last {
		t.Errorf("progress after %d: %v", last, r)
	}
}

// TestProgressNotification: after ten minutes, an idle watch gets the current revision if it has asked for it.
func TestProgressNotification(t *testing.T) {
	t.Parallel()
	simulate(t, testProgressNotification)
}

func testProgressNotification(t *testing.T, network *simnet.Network) {
	c := startMember(t, network).grpc(t)
	began := time.Now()
	s := c.watch(t, &pb.WatchCreateRequest{Key: []byte("a")})
	s.send(create(&pb.WatchCreateRequest{Key: []byte("a"), ProgressNotify: true}))
	id := s.next().WatchId
	last := put(t, c, "b", "1")
	if r := s.next(); r.WatchId != id || len(r.Events) > 0 || r.Header.Revision != last {
		t.Errorf("progress after %d: %v", last, r)
	}
	wantElapsed(t, "the notification has arrived", began, 10*time.Minute, moment)
	put(t, c, "a", "1")
	if r := s.next(); keysOf(r.Events) != "PUT a " {
		t.Errorf("after the notification: %v", r)
	}
}

// TestCompactedWatch: a watch ends if it begins before the history.
func TestCompactedWatch(t *testing.T) {
	t.Parallel()
	simulate(t, testCompactedWatch)
}

func testCompactedWatch(t *testing.T, network *simnet.Network) {
	c := startMember(t, network).grpc(t)
	first := put(t, c, "a", "1")
	last := put(t, c, "a", "2")
	must[pb.CompactionResponse](t, c, "etcdserverpb.KV/Compact", &pb.CompactionRequest{Revision: last})
	s := c.watch(t, &pb.WatchCreateRequest{Key: []byte("a"), StartRevision: first})
	if r := s.next(); !r.Canceled || r.CompactRevision != last || r.CancelReason != "" {
		t.Errorf("%v", r)
	}
}

// TestFeedGap: if the history lacks changes that the feed has not processed, all watches are pending, since each may
// have missed a change.
func TestFeedGap(t *testing.T) {
	t.Parallel()
	simulate(t, testFeedGap)
}

func testFeedGap(t *testing.T, network *simnet.Network) {
	m := startMember(t, network)
	c := m.grpc(t)
	put(t, c, "a", "1")
	f, s := newFeed(m.node.KV()), newSubscriber() // not running
	f.add(&watch{key: []byte("a"), subscriber: s, start: f.revision + 1})
	f.add(&watch{key: []byte("b"), end: []byte("c"), subscriber: s, start: f.revision + 1})
	from := f.revision + 1
	put(t, c, "x", "1")
	last := put(t, c, "x", "2")
	must[pb.CompactionResponse](t, c, "etcdserverpb.KV/Compact", &pb.CompactionRequest{Revision: last})
	f.advance()
	ready, revision := f.take(s)
	if len(ready) != 2 || ready[0].from != from || ready[1].from != from || revision != uint64(last) {
		t.Errorf("%+v up to %d, not 2 watches from %d to %d", ready, revision, from, last)
	}
	put(t, c, "b", "1")
	f.advance()
	if ready, _ := f.take(s); len(ready) != 1 || string(ready[0].key) != "b" {
		t.Errorf("%+v after a change", ready)
	}
}

// TestSlowWatch does not read the responses to a watch while the history forgets the changes. The server must not store
// them for the client, so the watch ends.
func TestSlowWatch(t *testing.T) {
	t.Parallel()
	simulate(t, testSlowWatch)
}

func testSlowWatch(t *testing.T, network *simnet.Network) {
	m := startMember(t, network)
	c, other := m.grpc(t), m.grpc(t) // the slow client does not block the other connection
	s := c.watch(t, &pb.WatchCreateRequest{Key: []byte("a")})
	last, value := int64(0), string(make([]byte, 1<<20))
	for range 100 {
		last = put(t, other, "a", value)
	}
	events := 0
	for {
		r := s.next()
		if r.Canceled {
			if r.CompactRevision == 0 || r.CompactRevision > last {
				t.Errorf("%v", r)
			}
			break
		}
		if events += len(r.Events); events == 100 {
			t.Fatal("the server has stored all changes for the client")
		}
	}
	// A large history is sent in several responses.
	s.send(create(&pb.WatchCreateRequest{Key: []byte("a"), StartRevision: last - 9}))
	if r := s.next(); !r.Created {
		t.Fatalf("%v", r)
	}
	for events = 0; events < 10; {
		r := s.next()
		if events += len(r.Events); len(r.Events) == 0 || len(r.Events) > 3 {
			t.Fatalf("%d events of 1 MiB in a response", len(r.Events))
		}
	}
}
