package state

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/rs/zerolog"

	"github.com/raftproxy/raftproxy/cluster/internal/command"
	"github.com/raftproxy/raftproxy/cluster/internal/raft"
	"github.com/raftproxy/raftproxy/shm"
)

// machine is a state machine without Raft, which tests feed with log entries. Its group has members 1 to 9, whose
// IDs are equal to their numbers.
type machine struct {
	*Machine
	sess  *waiters
	t     testing.TB
	index uint64
	runs  map[uint64]uint64 // for each member, the number of its latest registered process (see originOf)
}

// originOf returns the origin (the session ID) of a member's process. The processes of a member are numbered from 1.
func originOf(member, run uint64) uint64 { return member<<32 | run }

// highLimits are limits that no test reaches.
var highLimits = command.Limits{Quota: 1 << 40}

func nineMembers() *command.Membership {
	var all []command.Member
	for i := range uint64(9) {
		all = append(all, command.Member{Number: i + 1, ID: raft.ID(i + 1)})
	}
	return command.NewMembership(all)
}

// bareMachine returns a state machine whose process has not registered yet.
func bareMachine(w *shm.Writer, self, run uint64) (*Machine, *waiters) {
	calls := &waiters{all: make(map[uint64]*waiter)}
	cfg := Config{Segment: w, Self: raft.ID(self), Origin: originOf(self, run), Calls: calls, Logger: zerolog.Nop()}
	return New(cfg, nineMembers(), highLimits), calls
}

// waiters implements Calls.
type waiters struct {
	last uint64
	all  map[uint64]*waiter
}

// waiter is a call that waits for a command.
type waiter struct {
	seq  uint64
	done chan struct{}
	out  command.Outcome
	err  error
}

var errOtherProcess = errors.New("another process has registered")

func (ws *waiters) begin() *waiter {
	ws.last++
	ws.all[ws.last] = &waiter{seq: ws.last, done: make(chan struct{})}
	return ws.all[ws.last]
}

func (ws *waiters) end(seq uint64, out command.Outcome, err error) {
	if w := ws.all[seq]; w != nil {
		w.out = out
		w.err = err
		delete(ws.all, seq)
		close(w.done)
	}
}

func (ws *waiters) Registered()                 {}
func (ws *waiters) Found(uint64, [][]*KeyValue) {}
func (ws *waiters) Outstanding() []uint64       { return slices.Collect(maps.Keys(ws.all)) }

func (ws *waiters) Applied(seq uint64, out command.Outcome, _ command.Limits) {
	var err error
	if out.Refused != command.NotRefused {
		err = fmt.Errorf("refusal %d", out.Refused)
	}
	ws.end(seq, out, err)
}

func (ws *waiters) Terminated(removed, inDoubt bool) {
	err := errOtherProcess
	if removed || inDoubt {
		err = fmt.Errorf("removed: %v, in doubt: %v", removed, inDoubt)
	}
	for seq := range ws.all {
		ws.end(seq, command.Outcome{}, err)
	}
}

func newMachine(t testing.TB, self, run uint64) *machine {
	t.Helper()
	w, err := shm.Create(shm.Options{Path: filepath.Join(t.TempDir(), "table"), ArenaBytes: 4096, Slots: 16})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { w.Close() })

	f, sess := bareMachine(w, self, run)
	m := &machine{Machine: f, sess: sess, t: t, runs: make(map[uint64]uint64)}
	m.startProcess(self, run)
	return m
}

func set(member, run, seq uint64, key, value string) command.Command {
	return writeCommand(member, run, seq, put(key, value))
}

// startProcess simulates a start of a member's process, by applying the command that registers its Raft session. The
// run argument is 1 for the member's first process, 2 for the second, and so on. If that process or a later one is
// already registered, startProcess does nothing.
func (m *machine) startProcess(member, run uint64) {
	if before := m.runs[member]; run > before {
		m.runs[member] = run
		c := command.Command{Kind: command.KindRegister, Origin: originOf(member, run), Member: memberWithID(member)}
		if before > 0 {
			c.Replaces = originOf(member, before)
		}
		m.feed(c)
	}
}

// withLowMark sets the low-water mark of c to c's own sequence number, which means that all earlier commands are done.
func withLowMark(c command.Command) command.Command {
	c.Low = c.Seq
	return c
}

func memberWithID(id uint64) command.Member { return command.Member{ID: raft.ID(id)} }

// feed applies commands to the state machine as one batch of log entries. Before that, it registers the session of each
// process that a write command comes from (see startProcess).
func (m *machine) feed(commands ...command.Command) {
	m.t.Helper()
	for i := range commands {
		if c := &commands[i]; c.Kind == command.KindWrite {
			m.startProcess(c.Origin>>32, c.Origin&0xffffffff)
		}
	}

	var entries []raft.Entry
	for i := range commands {
		m.index++
		entries = append(entries, raft.Entry{Index: m.index, Cmd: command.Append(nil, &commands[i])})
	}
	m.Apply(entries)
}

// feedRaw applies one entry with arbitrary bytes.
func (m *machine) feedRaw(raw []byte) {
	m.t.Helper()
	m.index++
	m.Apply([]raft.Entry{{Index: m.index, Cmd: raw}})
}

func (m *machine) content() map[string]string {
	c := make(map[string]string)
	for k, v := range m.w.Picture().All() {
		c[string(k)] = string(v)
	}
	return c
}

func (m *machine) wantContent(want map[string]string) {
	m.t.Helper()
	if got := m.content(); !maps.Equal(got, want) {
		m.t.Fatalf("content is %q, want %q", got, want)
	}
}

func (m *machine) snapshot() []byte {
	m.t.Helper()
	state := m.PrepareSnapshot()
	var b bytes.Buffer
	if err := m.SaveSnapshot(state, &b, nil); err != nil {
		m.t.Fatal(err)
	}
	return b.Bytes()
}

func TestDuplicateTakesEffectOnce(t *testing.T) {
	m := newMachine(t, 9, 1)
	first, second := set(1, 1, 1, "k", "first"), set(1, 1, 2, "k", "second")
	m.feed(first, first, second, first)
	m.wantContent(map[string]string{"k": "second"})
	m.feed(first)
	m.feed(withLowMark(writeCommand(1, 1, 3, del("k"))), second, first)
	m.wantContent(map[string]string{})
	if got := m.w.Applied(); got != m.index {
		t.Errorf("applied index %d, want %d", got, m.index)
	}

	// The caller has given up on command 4, and command 6 says that all earlier commands are done. If command 4 arrives
	// after that, it must have no effect.
	m.feed(set(1, 1, 5, "x", "1"))
	late := set(1, 1, 4, "x", "late")
	m.feed(withLowMark(set(1, 1, 6, "x", "2")), late)
	m.wantContent(map[string]string{"x": "2"})

	// Commands of a process that has ended, or of an unknown process, have no effect either.
	m.feed(set(1, 2, 1, "x", "3"), set(1, 1, 7, "x", "of the dead"))
	stranger := set(1, 2, 2, "x", "of a stranger")
	stranger.Origin = 4711
	m.Apply([]raft.Entry{{Index: m.index + 1, Cmd: command.Append(nil, &stranger)}})
	m.index++
	m.wantContent(map[string]string{"x": "3"})
}

func TestDedupSurvivesSnapshot(t *testing.T) {
	a := newMachine(t, 8, 1)
	first, second := set(1, 1, 1, "k", "first"), set(1, 1, 3, "k", "second")
	a.feed(first, second, set(2, 5, 4, "other", "value"))

	b := newMachine(t, 9, 1)
	b.feed(set(1, 1, 1, "gone", "after restoring"))
	if err := b.RestoreSnapshot(bytes.NewReader(a.snapshot()), nil); err != nil {
		t.Fatal(err)
	}
	b.index = a.index
	b.runs = maps.Clone(a.runs)

	for _, m := range []*machine{a, b} {
		m.feed(first, set(1, 1, 2, "late", "but not given up"), set(2, 4, 9, "k", "old epoch"))
		m.wantContent(map[string]string{"k": "second", "other": "value", "late": "but not given up"})
	}

	const head = 1 + 4*8 // bytes before the records
	if !bytes.Equal(a.snapshot()[:head], b.snapshot()[:head]) {
		t.Error("index, count or hash differ")
	}
}

func TestWaiters(t *testing.T) {
	m := newMachine(t, 1, 5)
	w := m.sess.begin()
	mine := set(1, 5, w.seq, "k", "v")
	select {
	case <-w.done:
		t.Fatal("the call is woken before its command is applied")
	default:
	}

	m.feed(set(2, 5, w.seq, "k", "of another"), set(1, 4, w.seq, "k", "of the one before"))
	select {
	case <-w.done:
		t.Fatal("the call is woken by a command of another process")
	default:
	}

	m.feed(mine)
	<-w.done
	if got, _ := m.w.Reader().Get(nil, []byte("k")); w.err != nil || string(got) != "v" {
		t.Fatalf("the call is woken with %v and reads %q, want nil and v", w.err, got)
	}
	m.feed(mine) // applying a duplicate is harmless, although no call waits for it any more

	// Loading a snapshot must wake the callers whose commands the snapshot already includes, and no other callers.
	covered := m.sess.begin()
	open := m.sess.begin()
	other := newMachine(t, 2, 1)
	other.index = 100
	other.feed(mine, set(1, 5, covered.seq, "k", "covered"))
	if err := m.RestoreSnapshot(bytes.NewReader(other.snapshot()), nil); err != nil {
		t.Fatal(err)
	}
	<-covered.done
	if covered.err != nil {
		t.Fatal(covered.err)
	}
	select {
	case <-open.done:
		t.Fatal("the call is woken by a snapshot without its command")
	default:
	}

	// If another process registers for the same member, the waiting call of this process must fail.
	m.index = 200
	m.feed(set(1, 6, 1, "k", "of the next one"), set(1, 5, open.seq, "k", "of this one"))
	<-open.done
	if open.err != errOtherProcess {
		t.Fatalf("the call of the superseded process: got %v, want %v", open.err, errOtherProcess)
	}
	m.wantContent(map[string]string{"k": "of the next one"})
}

// TestVisibleBeforeWoken checks that a set is visible before its caller is woken.
func TestVisibleBeforeWoken(t *testing.T) {
	calls := 0
	fresh := func() *machine {
		m := newMachine(t, 1, 1)
		m.wake = func(seqs []uint64) {
			calls++
			if got, _ := m.w.Reader().Get(nil, []byte("k")); len(seqs) != 1 || string(got) != "v" {
				t.Errorf("the calls %v are woken when k is %q, want one call and v", seqs, got)
			}
		}
		return m
	}

	m := fresh()
	w := m.sess.begin()
	mine := set(1, 1, w.seq, "k", "v")
	m.feed(mine)

	other := newMachine(t, 2, 1)
	other.feed(mine)
	m = fresh()
	m.sess.begin()
	if err := m.RestoreSnapshot(bytes.NewReader(other.snapshot()), nil); err != nil {
		t.Fatal(err)
	}

	if calls != 2 {
		t.Errorf("calls were woken %d times, want once by the command and once by the snapshot", calls)
	}
}

func TestHaltOnUnknownCommand(t *testing.T) {
	for name, raw := range map[string][]byte{
		"version": {command.FormatVersion + 1, 1, 2, 3}, "damage": {command.FormatVersion, 9}, "empty": {},
	} {
		m := newMachine(t, 1, 1)
		w := m.sess.begin()
		good, next := set(1, 1, w.seq, "k", "v"), set(1, 1, 2, "k", "after")
		m.Apply([]raft.Entry{
			{Index: 2, Cmd: command.Append(nil, &good)}, {Index: 3, Cmd: raw}, {Index: 4, Cmd: command.Append(nil, &next)},
		})

		<-w.done
		m.wantContent(map[string]string{"k": "v"})
		if err := m.Fault(); err == nil || !strings.Contains(err.Error(), "log entry 3") {
			t.Errorf("%s: the fault is %v, want one that names log entry 3", name, err)
		}

		m.index = 4
		m.feed(next)
		m.wantContent(map[string]string{"k": "v"})

		state := m.PrepareSnapshot()
		if err := m.SaveSnapshot(state, io.Discard, nil); err != raft.ErrSnapshotAborted {
			t.Errorf("%s: a halted state machine saved a snapshot (%v)", name, err)
		}
	}
}

func TestDamagedSnapshotIsNotLoaded(t *testing.T) {
	source := newMachine(t, 2, 1)
	source.feed(set(1, 1, 1, "new", "content"))
	good := source.snapshot()
	wrongHash := bytes.Clone(good[:len(good)-8])
	wrongHash[17]++
	wrongHash = appendChecksum(wrongHash)

	for name, raw := range map[string][]byte{
		"cut":     good[:len(good)-3],
		"flipped": append(append([]byte{}, good[:30]...), append([]byte{good[30] ^ 1}, good[31:]...)...),
		"empty":   {}, "version": {99, 0, 0}, "hash": wrongHash,
	} {
		m := newMachine(t, 1, 1)
		m.feed(set(1, 1, 1, "old", "content"))

		stop := make(chan struct{})
		ended := make(chan error)
		go func() { ended <- m.RestoreSnapshot(bytes.NewReader(raw), stop) }()
		<-m.failed
		select {
		case err := <-ended:
			t.Errorf("%s: did not wait to be closed (%v)", name, err)
		default:
		}

		close(stop)
		if err := <-ended; err != raft.ErrSnapshotStopped {
			t.Errorf("%s: the restore returned %v, want ErrSnapshotStopped", name, err)
		}

		// The failed restore must leave the table's old content in place. The "hash" case is the exception, because a
		// wrong hash is detected only after the snapshot has been loaded.
		if name != "hash" {
			m.wantContent(map[string]string{"old": "content"})
		}
		if m.Fault() == nil {
			t.Errorf("%s: no fault", name)
		}
	}
}

// TestSetsDuringSnapshot checks that a snapshot does not contain the sets that are applied while it is being written.
func TestSetsDuringSnapshot(t *testing.T) {
	m := newMachine(t, 1, 1)
	var batch []command.Command
	want := make(map[string]string)
	for i := range uint64(3000) {
		key := fmt.Sprint("k", i)
		want[key] = "before"
		batch = append(batch, set(2, 1, i+1, key, "before"))
	}
	m.feed(batch...)

	state := m.PrepareSnapshot()
	r, w := io.Pipe()
	go func() { w.CloseWithError(m.SaveSnapshot(state, w, nil)) }()
	one := make([]byte, 1)
	io.ReadFull(r, one) // returns once the snapshot is being written

	for i := range uint64(3000) {
		m.feed(set(2, 1, 5000+i, fmt.Sprint("k", i%100), "meanwhile"))
	}
	m.feed(writeCommand(2, 1, 9000, del("k2000")))

	rest, err := io.ReadAll(r)
	if err != nil {
		t.Fatal(err)
	}

	head, content, group, err := decode(append(one, rest...))
	if err != nil || head.applied != 3002 || !maps.Equal(content, want) {
		t.Errorf("the snapshot: got %+v, %d keys, %v; want the 3000 keys as at index 3002", head, len(content), err)
	}
	if w := group.sessions[originOf(2, 1)]; !w.has(3000) || w.has(5000) {
		t.Error("the window is from another time than the content")
	}
}

// TestRevisions checks that revisions count the changes, both on a member that has applied them and after a snapshot
// was restored.
func TestRevisions(t *testing.T) {
	m := newMachine(t, 1, 1)
	m.feed(set(2, 1, 1, "a", "1"), set(2, 1, 2, "b", "2"), writeCommand(2, 1, 3, del("missing")),
		writeCommand(2, 1, 4, put("a", "3"), put("c", "4"), del("b")))

	other := newMachine(t, 3, 1)
	state := m.PrepareSnapshot()
	var b bytes.Buffer
	if err := m.SaveSnapshot(state, &b, nil); err != nil {
		t.Fatal(err)
	}
	if err := other.RestoreSnapshot(&b, nil); err != nil {
		t.Fatal(err)
	}

	for _, m := range []*machine{m, other} {
		got := map[string]uint64{}
		for e := range m.w.Picture().Entries() {
			got[string(e.Key)] = e.Revision
		}
		if revision := m.w.Stats().Revision; revision != 5 || !maps.Equal(got, map[string]uint64{"a": 3, "c": 4}) {
			t.Errorf("the revision is %d, and the keys have %v; want 5, a at 3 and c at 4", revision, got)
		}
	}
}

// failingWriter fails every write.
type failingWriter struct{ err error }

func (f failingWriter) Write([]byte) (int, error) { return 0, f.err }

func TestSnapshotThatCannotBeWritten(t *testing.T) {
	m := newMachine(t, 1, 1)
	m.feed(set(2, 1, 1, "k", "v"))
	state := m.PrepareSnapshot()
	if err := m.SaveSnapshot(state, failingWriter{errors.New("disk full")}, nil); err != raft.ErrSnapshotAborted {
		t.Errorf("saving to a full disk: got %v, want ErrSnapshotAborted", err)
	}

	stop := make(chan struct{})
	close(stop)
	if err := m.SaveSnapshot(state, io.Discard, stop); err != raft.ErrSnapshotStopped {
		t.Errorf("saving after a stop: got %v, want ErrSnapshotStopped", err)
	}
	if m.Fault() != nil {
		t.Error("the state machine has halted")
	}
}

// TestWaitsForSharedMemory checks that the state machine waits while the segment cannot be written, and skips
// nothing.
func TestWaitsForSharedMemory(t *testing.T) {
	for _, reason := range []error{
		fmt.Errorf("%w: no more", shm.ErrNoSpace),
		&fs.PathError{Op: "open", Path: "/dev/shm/table", Err: syscall.EMFILE},
	} {
		t.Run(reason.Error(), func(t *testing.T) { testWaitsForSharedMemory(t, reason) })
	}
}

func testWaitsForSharedMemory(t *testing.T, reason error) {
	m := newMachine(t, 1, 1)
	var full atomic.Bool
	full.Store(true)
	inner := m.put
	m.put = func(index uint64, o *command.Operation) error {
		if full.Load() {
			return reason
		}
		return inner(index, o)
	}

	w := m.sess.begin()
	ended := make(chan struct{})
	feed := func(c command.Command) { m.feed(c); ended <- struct{}{} }
	go feed(set(1, 1, w.seq, "k", "v"))
	for deadline := time.Now().Add(time.Minute); m.Fault() == nil; time.Sleep(time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatal("the state machine reports no fault while it cannot write")
		}
	}

	full.Store(false)
	<-ended
	<-w.done
	m.wantContent(map[string]string{"k": "v"})
	if err := m.Fault(); err != nil {
		t.Errorf("the fault remains: %v", err)
	}

	// If the member stops while it waits, it applies nothing more.
	full.Store(true)
	go feed(set(1, 1, 2, "k", "never applied here"))
	close(m.stop)
	<-ended
	full.Store(false)
	m.feed(set(1, 1, 3, "k", "nor what comes after"))
	m.wantContent(map[string]string{"k": "v"})

	state := m.PrepareSnapshot()
	if err := m.SaveSnapshot(state, io.Discard, nil); err == nil {
		t.Error("an incomplete snapshot was saved")
	}
}

// BenchmarkUpdate measures how long it takes to apply commands, without Raft.
func BenchmarkUpdate(b *testing.B) {
	w, err := shm.Create(shm.Options{Path: filepath.Join(b.TempDir(), "table")})
	if err != nil {
		b.Fatal(err)
	}
	defer w.Close()
	m, _ := bareMachine(w, 9, 1)
	m.sessions[originOf(1, 1)] = newSessionState(1)

	const batch = 64
	entries := make([]raft.Entry, batch)
	index := uint64(0)
	value := make([]byte, 100)

	b.ReportAllocs()
	begin := time.Now()
	for b.Loop() {
		for i := range entries {
			index++
			c := command.Command{
				Kind:   command.KindWrite,
				Origin: originOf(1, 1),
				Seq:    index,
				Low:    index,
				Txn: command.Txn{
					Then: []command.Operation{{Op: command.OpSet, Key: fmt.Appendf(nil, "key%d", index%10_000), Value: value}},
				},
			}
			entries[i] = raft.Entry{Index: index, Cmd: command.Append(entries[i].Cmd[:0], &c)}
		}
		m.Apply(entries)
	}
	b.ReportMetric(float64(time.Since(begin).Nanoseconds())/float64(index), "ns/command")
}

// TestMemberNumbers checks that a member number belongs to only one data directory at a time.
func TestMemberNumbers(t *testing.T) {
	t.Parallel()
	f := newMachine(t, 1, 1)
	f.Begin(command.NewMembership([]command.Member{{Number: 1, ID: 1}}), highLimits)
	index := uint64(100)
	apply := func(c command.Command) {
		t.Helper()
		index++
		if err := f.apply(&raft.Entry{Index: index, Cmd: command.Append(nil, &c)}); err != nil {
			t.Fatal(err)
		}
	}
	assign := func(number uint64, id raft.ID) {
		apply(command.Command{Kind: command.KindSetMember, Member: command.Member{Number: number, ID: id, Address: "x:1"}})
	}
	want := func(number uint64, id raft.ID) {
		t.Helper()
		m := f.members.Load().ByNumber(number)
		if (m == nil && id != 0) || (m != nil && m.ID != id) {
			t.Errorf("member %d is %v, want the ID %v", number, m, id)
		}
	}

	assign(2, 10)
	assign(2, 11) // the number is taken
	want(2, 10)
	assign(3, 10) // a directory cannot change its number
	want(3, 0)

	apply(command.Command{Kind: command.KindRemoveMember, Member: command.Member{ID: 10}})
	want(2, 0)
	assign(2, 11)
	assign(2, 10) // refused, since the number now belongs to directory 11
	want(2, 11)

	for i := range uint64(100) {
		assign(100+i, raft.ID(100+i))
	}
	if got := len(f.members.Load().Members); got != command.MaxMembers {
		t.Errorf("the group has %d members, want the limit of %d", got, command.MaxMembers)
	}
}

// TestRegisterSameSession applies a command, then a probe (a no-op command that registers the same session again), and
// then a duplicate of the first command. The probe must not reset the session, so the duplicate must have no effect.
func TestRegisterSameSession(t *testing.T) {
	m := newMachine(t, 1, 1)
	first := set(2, 1, 1, "k", "old")
	probe := command.Command{
		Kind: command.KindRegister, Origin: first.Origin, Replaces: first.Origin, Member: memberWithID(2),
	}
	m.feed(first, set(3, 1, 1, "k", "new"), probe, first)
	m.wantContent(map[string]string{"k": "new"})
}
