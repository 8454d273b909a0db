package shm

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"runtime"
	"strings"
	"testing"
	"time"
)

// TestPublish checks that readers see the table of a closed writer until the next writer publishes its own.
func TestPublish(t *testing.T) {
	o := smallOptions(t)
	first := create(t, o)
	mustSet(t, first, 7, "key", "old")
	first.Commit(7)
	r := open(t, o.Path)
	if err := first.Close(); err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
	defer cancel()
	changed := make(chan error, 1)
	go func() { changed <- r.Wait(ctx, 1) }()

	w, err := Create(o)
	if err != nil {
		t.Fatal(err)
	}
	defer w.Close()
	for i := range uint64(200) { // creates several generations
		mustSet(t, w, i+1, "key", fmt.Sprint("new ", i))
		w.Commit(i + 1)
		if got := get(r, "key"); got != "old" {
			t.Fatalf("before it was published: got %q, want \"old\"", got)
		}
	}
	if got := get(open(t, o.Path), "key"); got != "old" {
		t.Errorf("a new reader: got %q, want \"old\"", got)
	}
	if got := get(w.Reader(), "key"); got != "new 199" {
		t.Errorf("in the writer's process: got %q, want \"new 199\"", got)
	}

	for range 2 {
		if err := w.Publish(); err != nil {
			t.Fatal(err)
		}
	}
	if got := get(r, "key"); got != "new 199" {
		t.Errorf("after it was published: got %q, want \"new 199\"", got)
	}
	if err := <-changed; err != nil {
		t.Errorf("a waiting reader was not woken: %v", err)
	}
	onlyFiles(t, o.Path)
}

// TestPublishWhileFull runs Publish concurrently with evictStale, so that the race detector checks them. Both can free
// the previous writer's table, evictStale when a write has run out of space. Once that table is gone, evictStale must
// return false, because a retry of the write would find no more space.
func TestPublishWhileFull(t *testing.T) {
	o := smallOptions(t)
	if err := create(t, o).Close(); err != nil {
		t.Fatal(err)
	}
	w, err := Create(o)
	if err != nil {
		t.Fatal(err)
	}
	defer w.Close()

	published := make(chan error)
	go func() { published <- w.Publish() }()
	time.Sleep(20 * time.Millisecond) // lets Publish run first, without synchronizing with it
	w.evictStale(ErrNoSpace)
	if err := <-published; err != nil {
		t.Fatal(err)
	}
	if w.evictStale(ErrNoSpace) {
		t.Error("the write is repeated, although there was no old table left to free")
	}
}

// TestWait checks that each change wakes a reader, and that nothing else does.
func TestWait(t *testing.T) {
	w := create(t, smallOptions(t))
	r := open(t, w.o.Path)
	woken := make(chan uint64)
	go func() {
		for seen := uint64(0); seen < 100; {
			if err := r.Wait(t.Context(), seen); err != nil {
				t.Error(err)
				break
			}
			seen = r.Revision()
			woken <- seen
		}
		close(woken)
	}()

	index := uint64(0)
	for i := range uint64(100) {
		index++
		w.Commit(index) // a commit without a change
		index++
		mustSet(t, w, index, "key", "a value that fills generations")
		w.Commit(index)
		if seen := <-woken; seen != i+1 {
			t.Fatalf("revision %d after change %d", seen, i+1)
		}
	}
	if _, ok := <-woken; ok || w.Stats().Generation < 3 {
		t.Errorf("woken again: %v, in generation %d; want false, and at least 3", ok, w.Stats().Generation)
	}

	ctx, cancel := context.WithCancel(t.Context())
	time.AfterFunc(10*time.Millisecond, cancel)
	if err := r.Wait(ctx, 100); !errors.Is(err, context.Canceled) {
		t.Errorf("Wait with a canceled context: got %v, want context.Canceled", err)
	}

	r.Close()
	if err := r.Wait(t.Context(), 0); err != ErrClosed {
		t.Errorf("Wait after Close: got %v, want ErrClosed", err)
	}
}

// TestCompact checks that the used space stays proportional to the live data when most keys are deleted and the
// remaining ones are changed repeatedly.
func TestCompact(t *testing.T) {
	w := create(t, Options{Path: smallOptions(t).Path})
	index := uint64(0)
	set := func(key string, size int) {
		index++
		mustSet(t, w, index, key, string(make([]byte, size)))
		w.Commit(index)
		if s := w.Stats(); s.Used > wasteFactor*Cost(uint64(s.Keys), s.Bytes)+spare {
			t.Fatalf("%d keys with %d bytes use %d", s.Keys, s.Bytes, s.Used)
		}
	}

	for i := range 5000 {
		set(fmt.Sprint(i), 1000)
	}
	for i := range 4990 {
		index++
		mustDelete(t, w, index, fmt.Sprint(i), true)
		w.Commit(index)
	}
	set("last", 1)
	for i := range 5000 {
		set(fmt.Sprint(4990+i%10), 1000)
	}

	if s := w.Stats(); s.Keys != 11 || s.Used > 2*spare {
		t.Errorf("at the end: got %+v, want 11 keys in at most %d bytes", s, 2*spare)
	}
}

// TestTableRole checks that existing readers see a new writer's Options.TableRole at once. The role must be in the
// segment that they use, even before the new writer has published its own table, and also afterwards.
func TestTableRole(t *testing.T) {
	o := smallOptions(t)
	if err := create(t, o).Close(); err != nil {
		t.Fatal(err)
	}
	r := open(t, o.Path)
	start := func() *Writer { // unlike the create helper, start does not publish the table
		t.Helper()
		w, err := Create(o)
		if err != nil {
			t.Fatal(err)
		}
		return w
	}

	for _, role := range []string{"readers", strings.Repeat("r", roleSize-1), "other", ""} {
		check := func(when string) {
			t.Helper()
			m := r.current()
			defer runtime.KeepAlive(m)
			var name []byte
			for i := range m.hdr.role {
				name = binary.LittleEndian.AppendUint64(name, m.hdr.role[i].Load())
			}
			got, version := strings.TrimRight(string(name), "\x00"), m.hdr.roleVersion.Load()
			if got != role || version%2 == 1 || (role != "" && version == 0) {
				t.Errorf("%s: got the role %q with the version %d, want %q", when, got, version, role)
			}
		}

		o.TableRole = role
		w := start()
		check("before Publish")
		if err := errors.Join(w.Publish(), w.rewrite(0)); err != nil {
			t.Fatal(err)
		}
		check("in a later generation")

		// An odd version is what a writer leaves if it is killed while it changes the role.
		w.t.m.hdr.roleVersion.Or(1)
		if err := errors.Join(w.Close(), start().Close()); err != nil {
			t.Fatal(err)
		}
		check("after an incomplete change")
	}
}

// TestLinearizable is like TestTableRole, for Options.Linearizable.
func TestLinearizable(t *testing.T) {
	o := smallOptions(t)
	if err := create(t, o).Close(); err != nil {
		t.Fatal(err)
	}
	r := open(t, o.Path)

	for _, want := range []uint32{1, 0} {
		check := func(when string) {
			t.Helper()
			m := r.current()
			defer runtime.KeepAlive(m)
			if got := m.hdr.linearizable.Load(); got != want {
				t.Errorf("%s: got %d, want %d", when, got, want)
			}
		}

		o.Linearizable = want == 1
		w, err := Create(o)
		if err != nil {
			t.Fatal(err)
		}
		check("before Publish")
		if err := errors.Join(w.Publish(), w.rewrite(0), w.Close()); err != nil {
			t.Fatal(err)
		}
		check("in a later generation")
	}
}
