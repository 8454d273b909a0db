package shm

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/raftproxy/raftproxy/internal/testing/poll"
)

// childEnv is the environment variable that tells the test binary, when it runs as a child process, which role to play.
const childEnv = "SHM_TEST_CHILD"

// children maps the roles of child processes to their main functions. Each gets the path of the segment.
var children = map[string]func(path string) error{
	"bank":               childBank,
	"reader":             childReader,
	"half":               childHalf,
	"moving":             childMoving,
	"dies-before-rename": func(path string) error { return childDies(path, false) },
	"dies-after-rename":  func(path string) error { return childDies(path, true) },
	"tmpfs":              childTmpfs,
	"tight-restart":      childTightRestart,
	"file-limit":         childFileLimit,
	"expiring-writer":    childExpiringWriter,
	"expiring-reader":    childExpiringReader,
}

func TestMain(m *testing.M) {
	role, ok := children[os.Getenv(childEnv)]
	if !ok {
		os.Exit(m.Run())
	}
	// Exit when the parent dies. The parent keeps the other end of standard input open for as long as it lives.
	go func() {
		io.Copy(io.Discard, os.Stdin)
		os.Exit(3)
	}()
	if err := role(os.Args[1]); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	os.Exit(0)
}

// child is a child process that plays one of the roles in the children map.
type child struct {
	*exec.Cmd
	out *bufio.Reader
	err strings.Builder
}

func newChild(role, path string) *child {
	c := &child{Cmd: exec.Command(os.Args[0], path)}
	c.Env = append(os.Environ(), childEnv+"="+role)
	c.Stderr = &c.err
	if _, err := c.StdinPipe(); err != nil {
		panic(err)
	}
	return c
}

func startChild(t *testing.T, role, path string) *child {
	t.Helper()
	c := newChild(role, path)
	out, err := c.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	c.out = bufio.NewReader(out)
	if err := c.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if c.ProcessState == nil {
			c.kill()
		}
	})
	return c
}

// kill kills the child, as in a crash, and waits for it.
func (c *child) kill() {
	c.Process.Kill()
	c.Wait()
}

// line returns the next line that the child prints.
func (c *child) line(t *testing.T) string {
	t.Helper()
	s, err := c.out.ReadString('\n')
	if err != nil {
		c.kill()
		t.Fatalf("reading a line from the child %s: %v: %s", c.Args, err, c.err.String())
	}
	return strings.TrimSpace(s)
}

// wait waits for the child to exit successfully.
func (c *child) wait(t *testing.T) {
	t.Helper()
	if err := c.Wait(); err != nil {
		t.Fatalf("the child %s failed: %v: %s", c.Args, err, c.err.String())
	}
}

func childBank(path string) error {
	w, err := Create(Options{Path: path, ArenaBytes: 2048, Slots: 8, step: tinyStep})
	if err != nil {
		return err
	}
	b, err := newBank(w)
	if err == nil {
		err = w.Publish()
	}
	for err == nil {
		err = b.transfer()
	}
	return err
}

// TestKilledWriters checks that a reader survives writers that are killed at random moments. It must never see half of
// a commit, must switch to the segment of the next writer, and must never see a lower generation number.
func TestKilledWriters(t *testing.T) {
	path := filepath.Join(t.TempDir(), "table")
	rng := rand.New(rand.NewPCG(3, 4))
	var r *Reader
	generation := uint64(0)

	for range 15 {
		c := startChild(t, "bank", path)
		if r == nil {
			poll.Until(t, "the first segment", func() bool {
				var err error
				r, err = Open(path)
				return err == nil
			})
		}
		poll.Until(t, "the new writer", func() bool { return r.Header().WriterPID == c.Process.Pid })

		last := uint64(0)
		target := rng.Uint64N(1000)
		for last <= target {
			var err error
			last, err = checkBank(r, last)
			if err != nil {
				t.Fatal(err)
			}
		}

		if h := r.Header(); h.Generation < generation {
			t.Fatalf("generation %d after %d", h.Generation, generation)
		} else {
			generation = h.Generation
		}

		c.kill()
		if _, err := checkBank(r, last); err != nil {
			t.Fatal("after the kill: ", err)
		}
	}

	w := create(t, Options{Path: path})
	if _, ok := r.Get(nil, account(0)); ok || w.Stats().Generation <= generation {
		t.Errorf("generation %d after %d, not empty", w.Stats().Generation, generation)
	}
	onlyFiles(t, path)
}

func childReader(path string) error {
	r, err := Open(path)
	if err != nil {
		return err
	}
	fmt.Println("open")
	for last := uint64(0); ; {
		last, err = checkBank(r, last)
		if err != nil {
			return err
		}
		if _, ok := r.Get(nil, []byte("end")); ok {
			return nil
		}
	}
}

// TestReaderInAnotherProcess checks that a reader in another process always sees a consistent table while the writer
// commits transfers between the bank's accounts.
func TestReaderInAnotherProcess(t *testing.T) {
	w := create(t, smallOptions(t))
	b, err := newBank(w)
	if err != nil {
		t.Fatal(err)
	}
	c := startChild(t, "reader", w.o.Path)
	c.line(t)
	if err := b.work(5000); err != nil {
		t.Fatal(err)
	}
	// The key "end" tells the child to stop. Its value is a balance of 0, so that the sum of all balances stays
	// correct.
	mustSet(t, w, b.index+1, "end", string(balance(0, b.rng)))
	w.Commit(b.index + 1)
	c.wait(t)
}

// childHalf commits some keys, sets more without committing them, and waits to be killed.
func childHalf(path string) error {
	w, err := Create(Options{Path: path, ArenaBytes: 2048, Slots: 8, step: tinyStep})
	if err != nil {
		return err
	}
	for i := range 3 {
		if err := w.Set(1, fmt.Append(nil, i), []byte("committed")); err != nil {
			return err
		}
	}
	w.Commit(1)

	for i := range 100 {
		if err := w.Set(2, fmt.Append(nil, i), []byte("not committed")); err != nil {
			return err
		}
	}
	if _, err := w.Delete(2, []byte("0")); err != nil {
		return err
	}
	fmt.Println("set")
	select {}
}

func TestKilledBeforeCommit(t *testing.T) {
	path := filepath.Join(t.TempDir(), "table")
	c := startChild(t, "half", path)
	c.line(t)
	r := open(t, path)
	if r.Header().Generation < 2 {
		t.Fatal("there must be a second generation")
	}

	if _, err := Create(Options{Path: path}); !errors.Is(err, ErrLocked) {
		t.Errorf("a second writer: got %v, want ErrLocked", err)
	}

	c.kill()
	for _, r := range []*Reader{r, open(t, path)} {
		p, err := r.Picture()
		if err != nil {
			t.Fatal(err)
		}
		want(t, p, 1, "0=committed 1=committed 2=committed ")
	}

	w := create(t, Options{Path: path})
	if got := get(r, "0"); got != "-" {
		t.Errorf("in the new writer's segment: got %q, want no key", got)
	}
	mustSet(t, w, 1, "0", "new")
	w.Commit(1)
	if got := get(r, "0"); got != "new" {
		t.Errorf("the reader did not follow: %q", got)
	}
}

// dyingMemory is a generation's memory that kills the process when the generation is published, either before or after
// the rename that publishes it. It first links the previous generation's file to a name ending in ".old", so that the
// test can still open it.
type dyingMemory struct {
	*file
	renamed bool
}

func (m dyingMemory) publish() error {
	err := os.Link(m.target, m.target+".old")
	if m.renamed {
		err = errors.Join(err, m.file.publish())
	}
	fmt.Println("dead ", err)
	unix.Kill(os.Getpid(), unix.SIGKILL)
	select {}
}

func childDies(path string, renamed bool) error {
	o := Options{Path: path, ArenaBytes: 2048, Slots: 8, step: tinyStep}
	o.newMemory = func(generation, size uint64) (memory, error) {
		mem, err := createFile(nextName(path, generation), path, int64(size), defaultMode, 0)
		if generation == 3 {
			return dyingMemory{mem, renamed}, err
		}
		return mem, err
	}
	w, err := Create(o)
	for i := uint64(1); err == nil; i++ {
		err = w.Set(i, []byte("key"), fmt.Append(nil, i))
		w.Commit(i)
	}
	return err
}

// TestKilledInSwitch checks that a reader can still read its generation, and finds the next writer's segment, if a
// writer is killed while it replaces that generation.
func TestKilledInSwitch(t *testing.T) {
	for role, generation := range map[string]uint64{"dies-before-rename": 2, "dies-after-rename": 3} {
		t.Run(role, func(t *testing.T) {
			path := filepath.Join(t.TempDir(), "table")
			c := startChild(t, role, path)
			if got := c.line(t); got != "dead  <nil>" {
				t.Fatalf("the child printed %q, want that it dies without an error", got)
			}
			c.Wait()

			r := open(t, path+".old")
			r.path = path // as if the reader had opened path before the writer replaced the file
			h := r.Header()
			if h.Generation != generation || h.Applied == 0 || get(r, "key") != fmt.Sprint(h.Applied) {
				t.Fatalf("got %+v and the value %q, want generation %d and the applied index", h, get(r, "key"), generation)
			}

			os.Remove(path + ".old")
			w := create(t, Options{Path: path})
			mustSet(t, w, 1, "key", "new")
			w.Commit(1)
			if got := get(r, "key"); got != "new" {
				t.Errorf("the reader did not follow: %q", got)
			}
			onlyFiles(t, path)
		})
	}
}

// TestFileMoved checks that readers keep their table when the file at the path disappears.
func TestFileMoved(t *testing.T) {
	w := create(t, smallOptions(t))
	mustSet(t, w, 1, "key", "1")
	w.Commit(1)
	r := open(t, w.o.Path)
	for w.Stats().Generation < 2 {
		mustSet(t, w, 2, "key", "2")
	}

	if err := os.Rename(w.o.Path, w.o.Path+".away"); err != nil {
		t.Fatal(err)
	}
	w.Commit(2)
	if got := get(r, "key"); got != "1" {
		t.Errorf("without a new file: got %q, want \"1\"", got)
	}

	if err := os.Rename(w.o.Path+".away", w.o.Path); err != nil {
		t.Fatal(err)
	}
	if got := get(r, "key"); got != "2" {
		t.Errorf("with the file back: got %q, want \"2\"", got)
	}
}

// TestRemoved checks that the next commit restores a file that was removed together with its directory, and that
// readers switch to the new file.
func TestRemoved(t *testing.T) {
	o := smallOptions(t)
	o.Path = filepath.Join(filepath.Dir(o.Path), "own", "table")
	w := create(t, o)
	mustSet(t, w, 1, "key", "1")
	w.Commit(1)
	r := open(t, o.Path)

	for index := uint64(2); index < 5; index++ {
		if removed, err := w.Removed(); removed || err != nil {
			t.Errorf("Removed while the file exists: got %v, %v; want false, nil", removed, err)
		}
		if err := os.RemoveAll(filepath.Dir(o.Path)); err != nil {
			t.Fatal(err)
		}
		if removed, err := w.Removed(); !removed || err != nil {
			t.Errorf("Removed without the file: got %v, %v; want true, nil", removed, err)
		}

		if index%2 == 0 {
			mustSet(t, w, index, "key", fmt.Sprint(index))
		}
		w.Commit(index)
		want := fmt.Sprint(index &^ 1)
		if got := get(r, "key"); got != want {
			t.Errorf("old reader: %q, want %q", got, want)
		}
		if got := get(open(t, o.Path), "key"); got != want {
			t.Errorf("new reader: %q, want %q", got, want)
		}

		if _, err := Create(o); !errors.Is(err, ErrLocked) {
			t.Errorf("another writer: got %v, want ErrLocked", err)
		}
	}
}
