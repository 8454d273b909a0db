package shm

import (
	"bytes"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"
	"unsafe"
)

var update = flag.Bool("update", false, "write the golden segment of a layout version that has none yet")

// goldenPath returns the path of the golden segment: a checked-in table file in the format that the current writer
// produces.
func goldenPath() string { return fmt.Sprintf("testdata/segment-v%d-expiry.bin", LayoutVersion) }

// These files have the same layout version and content as the golden segment, but come from earlier writers.
const (
	withoutNotes  = "testdata/segment-v2.bin"
	withoutExpiry = "testdata/segment-v2-notes.bin" // its notes lack Expires
)

// goldenNote is the note of the key "empty". The golden segment names no clock, so readers must not hide that key.
var goldenNote = Note{Changed: 1_700_000_000_000_000, Token: 77, Expires: 1_000_000_000}

// writeGolden creates the content of the golden segment. It is in its second generation, and has everything that a
// segment can contain.
func writeGolden(t *testing.T) *Writer {
	w := create(t, Options{Path: filepath.Join(t.TempDir(), "table"), ArenaBytes: 512, Slots: 8, seed: 0x5eed})
	mustSet(t, w, 1, "", "the empty key")
	mustSet(t, w, 1, "key", "first")
	mustSet(t, w, 1, "gone", "carried until it was deleted")
	w.Commit(1)
	for i := range 6 {
		mustSet(t, w, 2, fmt.Sprint("app/config/", i), "more than eight slots take")
	}
	w.Commit(3)

	mustSet(t, w, 4, "key", "second")
	mustDelete(t, w, 4, "gone", true)
	mustSet(t, w, 5, "ключ", "значение")
	if err := w.Put(5, []byte("empty"), nil, goldenNote); err != nil {
		t.Fatal(err)
	}
	mustSet(t, w, 5, "zeros", "\x00\x00")
	w.Commit(5)

	mustSet(t, w, 6, "key", "not committed")
	w.Heartbeat(time.Unix(1700000000, 0))
	return w
}

const goldenContent = "=the empty key app/config/0=more than eight slots take app/config/1=more " +
	"than eight slots take app/config/2=more than eight slots take app/config/3=more than eight slots take " +
	"app/config/4=more than eight slots take app/config/5=more than eight slots take " +
	"empty= key=second zeros=\x00\x00 ключ=значение "

// TestGolden compares a segment byte by byte with one that was written when the layout version was new. If it
// fails, the layout has changed: increase LayoutVersion (here and in ../capi/segment.h), then run with -update.
func TestGolden(t *testing.T) {
	w := writeGolden(t)
	got, err := os.ReadFile(w.o.Path)
	if err != nil {
		t.Fatal(err)
	}
	clear(got[unsafe.Offsetof(header{}.writerPID):][:8]) // only these two fields vary
	clear(got[unsafe.Offsetof(header{}.clock):][:8])

	want, err := os.ReadFile(goldenPath())
	if os.IsNotExist(err) && *update {
		want = got
		err = os.WriteFile(goldenPath(), got, 0o644)
	}
	if err != nil {
		t.Fatal(err)
	}

	if len(got) != len(want) {
		t.Fatalf("%d bytes, the golden file has %d", len(got), len(want))
	}
	for i := 0; i < len(got); i += 8 {
		if !bytes.Equal(got[i:i+8], want[i:i+8]) {
			t.Errorf("at %d: % x, the golden file has % x", i, got[i:i+8], want[i:i+8])
		}
	}
}

// TestReadGolden checks that segments from earlier builds with the same layout version can still be read.
func TestReadGolden(t *testing.T) {
	for path, note := range map[string]Note{
		goldenPath():  goldenNote,
		withoutExpiry: {Changed: goldenNote.Changed, Token: goldenNote.Token},
		withoutNotes:  {},
	} {
		readGolden(t, open(t, path), note)
	}
}

func readGolden(t *testing.T, r *Reader, ofEmpty Note) {
	t.Helper()
	p, err := r.Picture()
	if err != nil {
		t.Fatal(err)
	}
	want(t, p, 5, goldenContent)

	for e := range p.Entries() {
		if want := map[bool]Note{true: ofEmpty}[string(e.Key) == "empty"]; e.Note != want {
			t.Errorf("%q has the note %+v, want %+v", e.Key, e.Note, want)
		}
	}

	h := r.Header()
	if h.Generation != 2 || h.Slots != 16 || h.WriterPID != 0 || h.Heartbeat.Unix() != 1700000000 {
		t.Errorf("header: got %+v, want generation 2, 16 slots, no writer and the heartbeat 1700000000", h)
	}
	for key, want := range map[string]string{"key": "second", "gone": "-", "": "the empty key", "empty": ""} {
		if got := get(r, key); got != want {
			t.Errorf("Get(%q) = %q, want %q", key, got, want)
		}
	}
}
