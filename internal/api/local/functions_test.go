package local_test

import (
	"bufio"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"os/exec"
	"path/filepath"
	"testing"
	"time"

	"github.com/rs/zerolog"

	"github.com/raftproxy/raftproxy/client"
	"github.com/raftproxy/raftproxy/internal/api/local"
	"github.com/raftproxy/raftproxy/internal/holder"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/wiretest"
)

func TestCompareAndSetAndLease(t *testing.T) {
	c := open(t, startNode(t, me()))
	for i, step := range []struct {
		expected, value []byte
		set             bool
	}{
		{nil, []byte("a"), true}, {nil, []byte("b"), false}, {[]byte("a"), []byte(""), true}, {[]byte(""), nil, true},
		{[]byte(""), nil, false},
	} {
		if set, err := c.CompareAndSet(t.Context(), []byte("k"), step.expected, step.value); err != nil || set != step.set {
			t.Errorf("CompareAndSet in step %d: got %v, %v; want %v, nil", i, set, err, step.set)
		}
	}

	lease := func(value []byte, token uint64) uint64 {
		t.Helper()
		held, err := c.Lease(t.Context(), []byte("leader"), value, 10*time.Second, token)
		if err != nil {
			t.Error(err)
		}
		return held
	}

	token := lease([]byte("me"), 0)
	if token == 0 || lease([]byte("you"), 0) != 0 || lease([]byte("you"), token+1) != 0 ||
		lease([]byte("me"), token) != token {
		t.Errorf("the lease has the token %d, want one that is not 0, excludes others and can be renewed", token)
	}
	if lease(nil, token) != token || lease([]byte("you"), 0) <= token {
		t.Error("the lease was not released, or a token was used twice")
	}
}

func TestCompareAndSetAllAndAdd(t *testing.T) {
	n := startNode(t, me())
	c := open(t, n)
	type pairs = map[string][]byte

	for i, step := range []struct {
		expected, changes pairs
		set               bool
		state             string
	}{
		{nil, pairs{"a": []byte("\"<é\n"), "b": {}, "c": []byte("x")}, true, ""},
		{pairs{"b": nil}, pairs{"a": nil}, false, ""},
		{pairs{"b": {}, "d": nil}, pairs{"c": nil}, true, ""},
		{nil, pairs{"a": []byte("\xff")}, false, "22021"},
		{pairs{"\xff": nil}, pairs{"a": nil}, false, "22021"},
	} {
		set, err := c.CompareAndSetAll(t.Context(), step.expected, step.changes)
		if set != step.set || (err == nil) != (step.state == "") || (err != nil && state(err) != step.state) {
			t.Errorf("CompareAndSetAll in step %d: got %v, %v; want %v, SQLSTATE %q", i, set, err, step.set, step.state)
		}
	}

	for _, want := range []int64{-3, -6} {
		if sum, err := c.Add(t.Context(), []byte("n"), -3, 0); sum != want || err != nil {
			t.Errorf("Add: got %d, %v; want %d, nil", sum, err, want)
		}
	}

	if _, err := c.Add(t.Context(), []byte("a"), 1, 0); state(err) != "22P02" {
		t.Errorf("Add to a text returns %v, want SQLSTATE 22P02", err)
	}
	if _, err := c.Add(t.Context(), []byte("n"), 1, -time.Second); state(err) != "22023" {
		t.Errorf("Add with a negative ttl returns %v, want SQLSTATE 22023", err)
	}

	if got := n.functions.Rows(); !maps.Equal(got, map[string]string{"a": "\"<é\n", "b": "", "n": "-6"}) {
		t.Errorf("the table has %q, want the first values of a and b, and n = -6", got)
	}
}

func TestChanges(t *testing.T) {
	t.Parallel()
	n := startNode(t, me()+1) // the client may only read, which is enough to watch the table
	c := open(t, n)
	n.functions.Revision() // from this call on, the table records a history of changes
	n.functions.Put("app/a", "1")
	n.functions.Put("other", "2")

	all, until, err := c.Changes(t.Context(), 0, []byte("app/"), 0)
	if err != nil || len(all) != 1 || string(all[0].Key) != "app/a" || string(all[0].Value) != "1" || until != 2 {
		t.Fatalf("the changes in app/: got %+v until %d, %v; want app/a = 1 until 2", all, until, err)
	}

	if all, again, err := c.Changes(t.Context(), until, nil, time.Millisecond); err != nil ||
		len(all) != 0 || again != until {
		t.Errorf("a wait without changes: got %+v until %d, %v; want none until %d", all, again, err, until)
	}

	type answer struct {
		all   []client.Change
		until uint64
		err   error
	}
	got := make(chan answer)
	go func() {
		all, until, err := c.Changes(t.Context(), until, []byte("app/"), time.Minute)
		got <- answer{all, until, err}
	}()
	n.functions.Put("other", "3")
	if err := n.functions.Delete(t.Context(), []byte("app/a")); err != nil {
		t.Fatal(err)
	}
	if a := <-got; a.err != nil || len(a.all) != 1 || a.all[0].Value != nil || a.all[0].Revision != 4 || a.until != 4 {
		t.Errorf("the waiting call gets %+v, want only the deletion at revision 4", a)
	}

	n.functions.Forget()
	if _, _, err := c.Changes(t.Context(), 1, nil, 0); state(err) != "72000" {
		t.Errorf("changes before the history: got %v, want SQLSTATE 72000", err)
	}
	if _, _, err := c.Changes(t.Context(), 5, nil, time.Hour); state(err) != "72000" {
		t.Errorf("changes after a future revision: got %v, want SQLSTATE 72000", err)
	}

	for range 300 { // more calls than the limit for concurrently waiting calls
		ctx, cancel := context.WithCancel(t.Context())
		time.AfterFunc(time.Millisecond, cancel)
		if _, _, err := c.Changes(ctx, 4, nil, time.Hour); state(err) != "57014" || !errors.Is(err, context.Canceled) {
			t.Fatalf("a canceled wait returns %v, want SQLSTATE 57014 and context.Canceled", err)
		}
	}
}

// TestLock checks that a waiting program gets a lock when it is released, and that a lock is lost when the node stops
// or dies.
func TestLock(t *testing.T) {
	t.Parallel()
	n := startNode(t, me())
	c := open(t, n)
	lock, err := c.Lock(t.Context(), "slow")
	if err != nil {
		t.Fatal(err)
	}
	<-n.waits

	if _, err := c.Lock(requestTimeout{t.Context(), time.Millisecond}, "slow"); state(err) != "55P03" {
		t.Fatalf("a wait with a timeout returns %v, want SQLSTATE 55P03", err)
	}
	<-n.waits

	canceled, cancel := context.WithCancel(t.Context())
	go func() {
		<-n.waits
		cancel()
	}()
	if _, err := c.Lock(canceled, "slow"); state(err) != "57014" {
		t.Errorf("a canceled wait returns %v, want SQLSTATE 57014", err)
	}

	next := make(chan *client.Lock)
	go func() {
		l, err := c.Lock(t.Context(), "slow")
		if err != nil {
			t.Error(err)
		}
		next <- l
	}()
	select {
	case <-next:
		t.Fatal("a second client has acquired the lock, want it to wait")
	case <-lock.Lost():
		t.Fatal("the lock is lost")
	case <-n.waits:
	}

	lock.Unlock()
	second := <-next
	if second == nil || second.Token <= lock.Token {
		t.Fatalf("the next lock is %+v after %+v, want a higher token", second, lock)
	}

	n.stop()
	isLost(t, second)
	n.start(t)

	third, err := c.Lock(t.Context(), "slow")
	if err != nil {
		t.Fatal(err)
	}
	n.die()
	isLost(t, third)
}

// lockRequests is a table whose locks are always free. It sends the requests to a channel.
type lockRequests struct {
	*wiretest.Table
	asked chan holder.Request
}

func (l *lockRequests) Lock(_ context.Context, r holder.Request) ([]uint64, error) {
	l.asked <- r
	return []uint64{1}, nil
}

// TestLockTimes checks the two timeouts in the holder.Request that the server creates for raftable_lock. Limit is how
// long to wait for a busy lock. It is the function's timeout argument, or the timeout of the client's request if that
// is shorter. Reach is how long to wait for the Raft group's response, and is at least Options.Timeout.
func TestLockTimes(t *testing.T) {
	l, err := net.Listen("unix", filepath.Join(t.TempDir(), "s"))
	if err != nil {
		t.Fatal(err)
	}

	table := &lockRequests{wiretest.NewTable(), make(chan holder.Request, 1)}
	s := local.New(local.Options{
		Table: table, Users: []uint32{me()}, MaxValueSize: func() int64 { return 1 << 20 }, Timeout: 5 * time.Second,
		Logger: zerolog.Nop(),
	})
	go func() { _ = s.Serve(l) }()
	t.Cleanup(s.Close)

	c, err := net.Dial("unix", l.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = c.Close() }()

	for _, tc := range []struct {
		timeout      string // argument of the function
		call         int32  // timeout of the call in ms, or 0 for none
		limit, reach time.Duration
	}{
		{"0", 0, 0, 5 * time.Second},
		{"1", 0, time.Millisecond, 5 * time.Second},
		{"600000", 0, 10 * time.Minute, 5 * time.Second},
		{"600000", 1, time.Millisecond, 5 * time.Second},
		{"600000", 60000, time.Minute, time.Minute},
		{"0", 60000, 0, time.Minute},
	} {
		args := local.AppendText(local.AppendText(nil, []byte("name")), []byte(tc.timeout))
		if _, err := c.Write(local.AppendRequest(nil, local.Call, tc.call, []byte("raftable_lock"), args)); err != nil {
			t.Fatal(err)
		}
		r := <-table.asked
		if r.Limit != tc.limit || r.Reach != tc.reach {
			t.Errorf("%s ms in a call of %d ms: got limit %v and reach %v, want %v and %v",
				tc.timeout, tc.call, r.Limit, r.Reach, tc.limit, tc.reach)
		}

		size := make([]byte, 4)
		if _, err := io.ReadFull(c, size); err != nil {
			t.Fatal(err)
		}
		if _, err := io.CopyN(io.Discard, c, int64(binary.LittleEndian.Uint32(size))); err != nil {
			t.Fatal(err)
		}
	}
}

func isLost(t *testing.T, l *client.Lock) {
	t.Helper()
	select {
	case <-l.Lost():
	case <-time.After(time.Minute):
		t.Error("the loss of the lock was not reported")
	}
}

// TestCalls checks the SQLSTATEs of invalid calls, and of calls without permission.
func TestCalls(t *testing.T) {
	c, stranger := open(t, startNode(t, me())), open(t, startNode(t, me()+1))
	long := fmt.Sprintf("%0513d", 0)
	if _, err := c.Lock(t.Context(), long); state(err) != "22001" {
		t.Errorf("a lock with a long name: got %v, want SQLSTATE 22001", err)
	}
	if _, err := c.Lock(t.Context(), "zero\x00"); state(err) != "22021" {
		t.Errorf("a lock with a zero byte: got %v, want SQLSTATE 22021", err)
	}

	if _, err := stranger.Lock(t.Context(), "k"); state(err) != "42501" {
		t.Errorf("Lock without permission: got %v, want SQLSTATE 42501", err)
	}
	if _, err := stranger.CompareAndSet(t.Context(), []byte("k"), nil, make([]byte, 1<<20)); state(err) != "42501" {
		t.Errorf("CompareAndSet without permission: got %v, want SQLSTATE 42501", err)
	}
	if _, err := stranger.Lease(t.Context(), []byte("k"), nil, time.Minute, 0); state(err) != "42501" {
		t.Errorf("Lease without permission: got %v, want SQLSTATE 42501", err)
	}
}

// TestHeaderInCPlusPlus checks that the header of the C library compiles as C++.
func TestHeaderInCPlusPlus(t *testing.T) {
	run(t, nil, need.Program(t, "g++"), "-Wall", "-Wextra", "-Werror", "-fsyntax-only",
		"-x", "c++", "../../../capi/raftable.h")
}

// TestFunctionsInC checks the functions of the C library by running testdata/functions.c against a node.
func TestFunctionsInC(t *testing.T) {
	need.CI(t)
	dir := library(t)
	run(t, nil, "gcc", "-Wall", "-Wextra", "-Werror", "-I../../../capi", "testdata/functions.c", dir+"/libraftable.a",
		"-o", dir+"/functions")

	n := startNode(t, me())
	cmd := exec.Command(dir+"/functions", n.segment)
	out, err := cmd.StdoutPipe()
	if err == nil {
		err = cmd.Start()
	}
	if err != nil {
		t.Fatal(err)
	}

	lines := bufio.NewScanner(out)
	for _, want := range []string{"stop the node", "done"} {
		lines.Scan()
		if lines.Text() != want {
			t.Errorf("the program prints %q, want %q", lines.Text(), want)
		}
		n.stop()
	}
	if err := cmd.Wait(); err != nil {
		t.Error(err)
	}
}

func FuzzTexts(f *testing.F) {
	f.Add(local.AppendText(local.AppendText(local.AppendText(nil, []byte("text")), nil), []byte{}))
	f.Fuzz(func(t *testing.T, data []byte) {
		texts, err := local.Texts(data)
		if err != nil {
			return
		}
		var again []byte
		for _, text := range texts {
			again = local.AppendText(again, text)
		}
		if string(again) != string(data) {
			t.Errorf("%x became %x", data, again)
		}
	})
}
