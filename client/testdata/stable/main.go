// Command stable uses all of the stable API, and prints the results. It stands for the programs of users, so add new
// API to it, but do not change the existing uses.
package main

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/raftproxy/raftproxy/client"
	"github.com/raftproxy/raftproxy/shm"
)

func main() {
	for _, use := range []func(path string) (string, error){useTable, useEntriesAndCalls} {
		out, err := use(os.Args[1])
		if err != nil {
			fmt.Fprintln(os.Stderr, err)
			os.Exit(1)
		}
		fmt.Print(out)
	}
}

// is compiles if a value has a type.
func is[T any](value T) T { return value }

// useTable opens and reads the table, and calls Set, Delete and Sync.
func useTable(path string) (string, error) {
	var out strings.Builder
	var err error
	for _, known := range []error{shm.ErrNotSegment, shm.ErrLayoutVersion, shm.ErrCorrupt, shm.ErrClosed} {
		if _, err = client.Open(filepath.Dir(path)); errors.Is(err, known) != (known == shm.ErrNotSegment) {
			return "", fmt.Errorf("a directory is no segment, but %w", err)
		}
	}
	var t *client.Table
	if t, err = client.Open(path); err != nil {
		return "", err
	}
	reader := is[*shm.Reader](t.Reader)
	if err = reader.Close(); err != nil {
		return "", err
	}
	if reader, err = shm.Open(path); err != nil {
		return "", err
	}
	t.Reader = reader
	var value []byte
	var ok bool
	var length int
	var revision uint64
	value, ok = t.Get(nil, []byte("b"))
	length, revision = t.Length([]byte("b")), t.Revision()
	fmt.Fprintln(&out, string(value), ok, length, revision)
	if err = errors.Join(reader.Err(), t.Wait(context.Background(), 2)); err != nil {
		return "", err
	}

	h := is[shm.Header](t.Header())
	numbers := []uint64{h.Applied, h.Revision, h.Keys, h.Bytes, h.StateHash, h.Generation, h.Slots, h.ArenaBytes}
	fmt.Fprintln(&out, numbers[:4], slices.Index(numbers, 0), is[int](h.WriterPID) > 0, is[time.Time](h.Heartbeat).Unix(), is[string](h.Socket) == "")

	var p *shm.Picture
	if p, err = t.Picture(); err != nil {
		return "", err
	}
	numbers = []uint64{p.Index(), p.Revision(), p.Bytes(), p.StateHash()}
	fmt.Fprintln(&out, numbers[:3], is[int](p.Len()), numbers[3] == h.StateHash)
	value, ok = p.Get([]byte("a"))
	fmt.Fprintln(&out, string(value), ok)

	fmt.Fprint(&out, "all")
	for key := range is[iter.Seq2[[]byte, []byte]](p.All()) {
		fmt.Fprintf(&out, " %s", key)
	}
	fmt.Fprintln(&out)
	n := 0
	revision = 0
	for e := range is[iter.Seq[shm.Entry]](p.Entries()) {
		if string(is[[]byte](e.Value)) == "value "+string(is[[]byte](e.Key)) {
			n, revision = n+1, revision+e.Revision
		}
	}
	fmt.Fprintln(&out, "entries", n, "sum", revision)
	printRows(&out, p.Rows())

	ended, cancel := context.WithCancel(context.Background())
	cancel()
	for _, call := range []struct {
		name string
		err  error
	}{{"Set", t.Set(ended, []byte("a"), []byte("b"))}, {"Delete", t.Delete(ended, []byte("a"))}, {"Sync", t.Sync(ended)}} {
		var e *client.Error
		if !errors.As(call.err, &e) || e.Unknown() || e.Message != e.Error() || e.Hint != "" {
			return "", call.err
		}
		fmt.Fprintln(&out, call.name, e.State, e.Detail)
	}
	var unknown error = &client.Error{State: "40003", Message: "m", Detail: "d", Hint: "h"}
	if !unknown.(*client.Error).Unknown() {
		return "", unknown
	}
	return out.String(), t.Close()
}

// useEntriesAndCalls reads entries with their notes, and calls the methods that run SQL functions.
func useEntriesAndCalls(path string) (string, error) {
	var out strings.Builder
	t, err := client.Open(path)
	if err != nil {
		return "", err
	}
	p, err := t.Picture()
	if err != nil {
		return "", err
	}
	var e shm.Entry
	var ok bool
	e, ok = p.Entry([]byte("c"))
	note := is[shm.Note](e.Note)
	fmt.Fprintln(&out, string(e.Value), ok, string(e.Key), e.Revision, is[uint64](note.Changed), is[uint64](note.Token))
	latest := is[func() (shm.Entry, bool)](p.Latest(nil))
	fmt.Fprint(&out, "latest")
	for e, ok := latest(); ok; e, ok = latest() {
		if e.Revision != 1 {
			fmt.Fprintf(&out, " %s", e.Key)
		}
	}
	fmt.Fprintln(&out)
	printRows(&out, p.Rows(func(key []byte) bool { return string(key) == "b" }))
	printRows(&out, p.Rows(nil))

	ctx, cancel := context.WithCancel(context.Background())
	cancel()
	var set, setExpiring, setAll, acquired bool
	var sum int64
	var held, until uint64
	var lock, tried *client.Lock
	var changes []client.Change
	errs := make([]error, 9)
	set, errs[0] = t.CompareAndSet(ctx, []byte("a"), nil, nil)
	held, errs[1] = t.Lease(ctx, []byte("a"), []byte("b"), 2*time.Second, 0)
	lock, errs[2] = t.Lock(ctx, "a")
	changes, until, errs[3] = t.Changes(ctx, 0, nil, time.Second)
	errs[4] = t.SetExpiring(ctx, []byte("a"), []byte("b"), time.Minute)
	setExpiring, errs[5] = t.CompareAndSetExpiring(ctx, []byte("a"), nil, []byte("b"), time.Minute)
	setAll, errs[6] = t.CompareAndSetAll(ctx, map[string][]byte{"a": nil}, map[string][]byte{"a": []byte("b")})
	sum, errs[7] = t.Add(ctx, []byte("a"), int64(1), time.Minute)
	tried, acquired, errs[8] = t.TryLock(ctx, "a")
	if set || held != 0 || lock != nil || changes != nil || until != 0 ||
		setExpiring || setAll || sum != 0 || tried != nil || acquired {
		return "", errors.New("a call with an ended context has results")
	}
	for i, name := range []string{
		"CompareAndSet", "Lease", "Lock", "Changes",
		"SetExpiring", "CompareAndSetExpiring", "CompareAndSetAll", "Add", "TryLock",
	} {
		var e *client.Error
		if !errors.As(errs[i], &e) || !errors.Is(e.Unwrap(), context.Canceled) || e.Err != e.Unwrap() || e.Position != 0 {
			return "", errs[i]
		}
		fmt.Fprintln(&out, name, e.SQLState(), e.Unknown())
	}
	// These need a node.
	_ = func(l *client.Lock) (token uint64, lost <-chan struct{}) { defer l.Unlock(); return l.Token, l.Lost() }
	_ = func(c client.Change) (revision, token uint64, key, value []byte, changed time.Time) {
		return c.Revision, c.Token, c.Key, c.Value, c.Changed
	}
	return out.String(), t.Close()
}

func printRows(out *strings.Builder, next func() (key, value []byte, ok bool)) {
	fmt.Fprint(out, "rows")
	for key, value, ok := next(); ok; key, value, ok = next() {
		fmt.Fprintf(out, " %s=%s", key, value)
	}
	fmt.Fprintln(out)
}
