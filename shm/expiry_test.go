package shm

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"
	"unsafe"

	"github.com/raftproxy/raftproxy/internal/testing/need"
)

const day = int64(24 * time.Hour)

// These are the results of found for the table of putExpiring.
const (
	hidesExpired = "later permanent 2"
	hidesNothing = "expired later permanent 3"
)

// putExpiring sets a key that has just expired, one that expires in an hour, and a permanent one.
func putExpiring(w *Writer) error {
	defer w.Commit(1)
	return errors.Join(
		w.Put(1, []byte("expired"), []byte("v"), Note{Expires: now()}),
		w.Put(1, []byte("later"), []byte("v"), Note{Expires: Instant(time.Now().Add(time.Hour))}),
		w.Set(1, []byte("permanent"), []byte("v")))
}

func expiringTable(t *testing.T) *Writer {
	t.Helper()
	w := create(t, smallOptions(t))
	if err := putExpiring(w); err != nil {
		t.Fatal(err)
	}
	return w
}

// found returns the keys of putExpiring that r finds, and their number. If the kinds of reads disagree, it returns all
// their results instead.
func found(r *Reader) string {
	p, err := r.Picture()
	if err != nil {
		return err.Error()
	}

	reads := map[string][]string{}
	add := func(read string, key []byte, ok bool) {
		if ok {
			reads[read] = append(reads[read], string(key))
		}
	}
	for _, key := range [][]byte{[]byte("expired"), []byte("later"), []byte("permanent")} {
		value, ok := r.Get(nil, key)
		add("Get", key, ok)
		add("the value of Get", key, len(value) > 0)
		add("Length", key, r.Length(key) > 0)
		_, ok = p.Get(key)
		add("Picture.Get", key, ok)
		_, ok = p.Entry(key)
		add("Entry", key, ok)
	}

	for key := range p.All() {
		add("All", key, true)
	}
	for e := range p.Entries() {
		add("Entries", e.Key, true)
	}
	for name, next := range map[string]func() (key, value []byte, ok bool){
		"Range": p.Range("a", "z"), "Rows": p.Rows(func([]byte) bool { return true }),
	} {
		for key, _, ok := next(); ok; key, _, ok = next() {
			add(name, key, true)
		}
	}
	latest := p.Latest(nil)
	for e, ok := latest(); ok; e, ok = latest() {
		add("Latest", e.Key, true)
	}

	for _, keys := range reads {
		if !slices.Equal(slices.Sorted(slices.Values(keys)), reads["Get"]) {
			return fmt.Sprint(reads)
		}
	}
	return fmt.Sprint(strings.Join(reads["Get"], " "), " ", p.Len())
}

// setClock replaces the clock of this process's readers for the rest of a test, which must not be parallel.
func setClock(t *testing.T, clock func() int64) {
	before := now
	now = clock
	t.Cleanup(func() { now = before })
}

func TestReadersHideExpired(t *testing.T) {
	w := expiringTable(t)
	other := open(t, w.o.Path)
	for range 2 {
		if got := found(other); got != hidesExpired {
			t.Errorf("a reader of the file finds %q, want %q", got, hidesExpired)
		}
		if got := found(w.ClientReader()); got != hidesExpired {
			t.Errorf("the client reader finds %q, want %q", got, hidesExpired)
		}
		if got := found(w.Reader()); got != hidesNothing {
			t.Errorf("the writer's reader finds %q, want %q", got, hidesNothing)
		}
		want(t, w.Picture(), 1, "expired=v later=v permanent=v ")
		if _, ok := w.Get([]byte("expired")); !ok {
			t.Error("the writer does not find the expired value")
		}

		if err := w.rewrite(0); err != nil {
			t.Fatal(err)
		}
	}

	// A reader keeps a private copy while a restarted writer has no space for the old file.
	copied, err := other.current().privateCopy(other.current())
	if err != nil {
		t.Fatal(err)
	}
	r := new(Reader)
	r.m.Store(copied)
	if got := found(r); got != hidesExpired {
		t.Errorf("a private copy has %q, want %q", got, hidesExpired)
	}
}

func TestPictureKeepsItsTime(t *testing.T) {
	r := open(t, expiringTable(t).o.Path)
	p, err := r.Picture()
	if err != nil {
		t.Fatal(err)
	}

	tomorrow := now() + day
	setClock(t, func() int64 { return tomorrow })
	want(t, p, 1, "later=v permanent=v ")
	if got := found(r); got != "permanent 1" {
		t.Errorf("a day later, the reader finds %q, want only the permanent key", got)
	}
}

// TestSetExpiresDuringMove checks that SetExpires also changes the records that a move has already copied.
func TestSetExpiresDuringMove(t *testing.T) {
	for steps := 0; ; steps++ {
		w := expiringTable(t)
		if err := w.beginMove(); err != nil {
			t.Fatal(err)
		}
		for range steps {
			w.Step()
		}
		finished := w.move == nil

		w.SetExpires([]byte("expired"), 0)
		w.SetExpires([]byte("later"), now())
		w.SetExpires([]byte("missing"), now())
		finishMoves(w)
		if got := found(w.ClientReader()); got != "expired permanent 2" {
			t.Fatalf("after %d steps: the reader finds %q, want \"expired permanent 2\"", steps, got)
		}
		if finished {
			return
		}
	}
}

// renewer returns a function that renews "key" for another day, in a new generation. The key first lasts half a day.
func renewer(t *testing.T, w *Writer) (renew func()) {
	expires := now() - day/2
	renew = func() {
		expires += day
		index := w.Applied() + 1
		if err := errors.Join(w.rewrite(0), w.Put(index, []byte("key"), []byte("v"), Note{Expires: expires})); err != nil {
			t.Fatal(err)
		}
		w.Commit(index)
	}
	renew()
	return renew
}

// TestSuspendedReader checks that a reader finds a value that is always renewed in time, even if the reader is
// suspended for a day whenever it reads the clock.
func TestSuspendedReader(t *testing.T) {
	w := create(t, smallOptions(t))
	renew := renewer(t, w)
	at := now()
	setClock(t, func() int64 {
		renew()
		at += day
		return at
	})

	for _, r := range []*Reader{open(t, w.o.Path), w.ClientReader()} {
		if get(r, "key") != "v" || r.Length([]byte("key")) != 1 {
			t.Error("a get misses the value")
		}
		if p, err := r.Picture(); err != nil || p.Len() != 1 {
			t.Errorf("a picture misses the value: %v", err)
		}
	}
}

// TestSuspendedReaderInC is like TestSuspendedReader, for the C library.
func TestSuspendedReaderInC(t *testing.T) {
	need.CI(t)
	w := create(t, smallOptions(t))
	renew := renewer(t, w)
	cmd := exec.CommandContext(t.Context(), compileC(t, "-DSLOW_CLOCK"), "renewed", w.o.Path)
	in, inErr := cmd.StdinPipe()
	out, outErr := cmd.StdoutPipe()
	if err := errors.Join(inErr, outErr, cmd.Start()); err != nil {
		t.Fatal(err)
	}

	lines := bufio.NewScanner(out)
	pauses := 0
	for ; lines.Scan() && lines.Text() == "clock"; pauses++ {
		renew()
		fmt.Fprintln(in)
	}
	if err := cmd.Wait(); err != nil || lines.Text() != "1 1 1" || pauses != 3 {
		t.Errorf("after %d pauses, the reader prints %q (%v); want 3 pauses and \"1 1 1\"", pauses, lines.Text(), err)
	}
}

// childExpiringWriter creates the table of putExpiring, and prints what its own clients find.
func childExpiringWriter(path string) error {
	w, err := Create(Options{Path: path})
	if err != nil {
		return err
	}
	err = putExpiring(w)
	fmt.Println(found(w.ClientReader()))
	return err
}

func childExpiringReader(path string) error {
	r, err := Open(path)
	if err == nil {
		fmt.Println(found(r))
	}
	return err
}

// runIn runs a program in a container, which is a command line that the program is appended to. If role is set, the
// program is this test binary.
func runIn(t *testing.T, container []string, role string, program ...string) string {
	t.Helper()
	args := slices.Concat(container, program)
	cmd := exec.CommandContext(t.Context(), args[0], args[1:]...)
	cmd.Env = append(os.Environ(), childEnv+"="+role)
	if _, err := cmd.StdinPipe(); err != nil { // see TestMain
		t.Fatal(err)
	}
	out, err := cmd.CombinedOutput()
	if err != nil {
		t.Fatalf("%q failed: %v\n%s", args, err, out)
	}
	return strings.TrimSpace(string(out))
}

// TestExpiryAcrossContainers checks that Go and C readers hide expired values if they have the writer's monotonic
// clock, and otherwise hide nothing. The writer has always ended by then.
func TestExpiryAcrossContainers(t *testing.T) {
	need.CI(t)
	unshare := need.Program(t, "unshare")
	if out, err := exec.Command(unshare, "--time", "--mount", "--pid", "--fork", "true").CombinedOutput(); err != nil {
		t.Skipf("no time namespace in this sandbox: %v %s", err, out)
	}
	creader := compileC(t)

	bootID := filepath.Join(t.TempDir(), "boot_id")
	if err := os.WriteFile(bootID, []byte("0a1b2c3d-0000-4000-8000-0123456789ab\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	mounting := func(script string) []string {
		return []string{unshare, "--mount", "sh", "-c", script + ` && exec "$@"`, bootID}
	}

	var host []string
	container := []string{unshare, "--time", "--pid", "--ipc", "--mount-proc", "--fork"}
	ahead := []string{unshare, "--time", "--monotonic=86400", "--fork"}
	otherBoot := mounting(`mount --bind "$0" /proc/sys/kernel/random/boot_id`)
	noProc := mounting("mount -t tmpfs none /proc")
	// This /proc has the boot ID, but belongs to a PID namespace without the process, so /proc/self is missing.
	noSelf := mounting("unshare --pid --fork mount -t proc proc /proc")

	for _, c := range []struct {
		name           string
		writer, reader []string
		want           string
	}{
		{"no container", host, host, hidesExpired},
		{"reader in a container", host, container, hidesExpired},
		{"both in containers", container, container, hidesExpired},
		{"equal offsets", ahead, ahead, hidesExpired},
		{"reader ahead", host, ahead, hidesNothing},
		{"writer ahead", ahead, host, hidesNothing},
		{"another boot", otherBoot, host, hidesNothing},
		{"reader without /proc", host, slices.Concat(ahead, noProc), hidesNothing},
		{"both without /proc", noProc, slices.Concat(ahead, noProc), hidesNothing},
		{"both without /proc/self", noSelf, slices.Concat(ahead, noSelf), hidesNothing},
	} {
		path := filepath.Join(t.TempDir(), "table")
		if got := runIn(t, c.writer, "expiring-writer", os.Args[0], path); got != hidesExpired {
			t.Errorf("%s: the writer's clients find %q, want %q", c.name, got, hidesExpired)
		}
		if got := runIn(t, c.reader, "expiring-reader", os.Args[0], path); got != c.want {
			t.Errorf("%s: Go finds %q, want %q", c.name, got, c.want)
		}
		if got := runIn(t, c.reader, "", creader, "expiry", path); got != c.want {
			t.Errorf("%s: C finds %q, want %q", c.name, got, c.want)
		}
	}

	// A C program may pass its handle to a child process in another time namespace.
	if got, want := runC(t, creader, "fork", expiringTable(t).o.Path), hidesExpired+"\n"+hidesNothing+"\n"; got != want {
		t.Errorf("a parent and its child find %q, want %q", got, want)
	}
}

// TestShortNotes checks that readers never take the bytes after a short note for Note.Expires.
func TestShortNotes(t *testing.T) {
	data, err := os.ReadFile(expiringTable(t).o.Path)
	if err != nil {
		t.Fatal(err)
	}
	data[unsafe.Offsetof(header{}.noteSize)] = oldNoteSize
	path := filepath.Join(t.TempDir(), "table")
	if err := os.WriteFile(path, data, 0o600); err != nil {
		t.Fatal(err)
	}

	if got := found(open(t, path)); got != hidesNothing {
		t.Errorf("Go finds %q, want %q", got, hidesNothing)
	}
	if got := strings.TrimSpace(runC(t, compileC(t), "expiry", path)); got != hidesNothing {
		t.Errorf("C finds %q, want %q", got, hidesNothing)
	}
}

// The table is sized for no keys, so it grows while it is loaded, which changes the order of its records.
func TestReplaceExpiring(t *testing.T) {
	w := create(t, smallOptions(t))
	const keys = 1000
	deadline := func(number int64) int64 { return number % 3 * (number + day) }

	var loaded int64
	next := func() (Entry, error) {
		loaded++
		if loaded > keys {
			return Entry{}, io.EOF
		}
		return Entry{Key: fmt.Append(nil, loaded), Value: make([]byte, 100), Note: Note{Expires: loaded}}, nil
	}
	if err := w.ReplaceExpiring(1, 1, 0, 0, nil, next, deadline); err != nil {
		t.Fatal(err)
	}

	for number := int64(1); number <= keys; number++ {
		if e, ok := w.Get(fmt.Append(nil, number)); !ok || e.Expires != deadline(number) {
			t.Fatalf("key %d: got the expiry %d, %t, want %d", number, e.Expires, ok, deadline(number))
		}
	}
}
