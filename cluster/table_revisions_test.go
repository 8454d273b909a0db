package cluster

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"path/filepath"
	"testing"
	"time"

	"github.com/raftproxy/raftproxy/internal/history"
	"github.com/raftproxy/raftproxy/internal/testing/need"
)

// TestFirstRevision checks that the first revision of a new group is higher than all revisions of earlier groups,
// whether the machine's clock is right, behind or ahead.
func TestFirstRevision(t *testing.T) {
	day := func(year int) time.Time { return time.Date(year, 12, 24, 0, 0, 0, 0, time.UTC) }
	// earlier is the revision that a group of an earlier raftproxy version has reached after ten restores. That version
	// added 1<<32 to the revision at each restore.
	earlier := uint64(day(2026).UnixMicro()) + 10<<32
	if first := firstRevision(day(2026), 0); first <= earlier {
		t.Errorf("a new group begins at %d, an earlier one at %d", first, earlier)
	}

	for _, tc := range []struct{ began, now int }{{2026, 2026}, {2026, 2027}, {2026, 1970}, {2040, 2026}, {2100, 2026}} {
		// The first group is created in the year tc.began. The later groups are restored in the year tc.now, each from
		// a backup of a random earlier group. Each group makes a thousand changes.
		all := []uint64{firstRevision(day(tc.began), 0) + 1000}
		r := rand.New(rand.NewPCG(3, uint64(tc.now)))
		for now := day(tc.now); len(all) < 500; now = now.Add(time.Second + time.Duration(r.Int64N(int64(time.Minute)))) {
			first := firstRevision(now, all[r.IntN(len(all))])
			last := all[len(all)-1]
			if first <= last || first > 1<<53 {
				t.Fatalf("%+v: group %d begins at %d, the one before ended at %d", tc, len(all), first, last)
			}
			all = append(all, first+1000)
		}
	}
}

// TestRevisionOfNewGroup stops one member as soon as a new group has formed. The others must still derive their first
// revision from the clock, and must not count from 1.
func TestRevisionOfNewGroup(t *testing.T) {
	t.Parallel()
	for id := uint64(1); id <= 3; id++ {
		t.Run(fmt.Sprint("member ", id), func(t *testing.T) {
			t.Parallel()
			simulate(t, func(t *testing.T) {
				g := newGroup(t, 3, nil)
				for id := range g.configs {
					g.start(id)
				}

				other := g.nodes[nextMember(id)]
				// Wait until one of the remaining members has recorded that the group is formed. From then on, the
				// group can start without the member that is about to be stopped.
				poll(t, "the group begins", func() error {
					if !other.data.Identity().Begun {
						return errors.New("the member has not begun")
					}
					return nil
				})
				g.stop(id)
				poll(t, "the other member is ready", other.Ready)
				mustSet(t, other, "k", "v")

				if r := other.Revision(); r < clockLead {
					t.Errorf("the first key has revision %d, want one that is derived from the clock", r)
				}
			})
		})
	}
}

// histories creates one group after another on one machine, and records the highest revisions and tokens that these
// groups have used.
type histories struct {
	*group
	directories int
	backups     [][]byte
	table, lock uint64 // the highest revisions of the table and of locks
	token       uint64 // the last token of a lease
}

// newDirectory gives the member another data directory and another segment path.
func (h *histories) newDirectory() {
	h.directories++
	cfg := h.configs[1]
	dir := tempDir(h.t)
	cfg.DataDir = dir
	cfg.ShmPath = filepath.Join(filepath.Dir(cfg.ShmPath), fmt.Sprint("table", h.directories))
	h.configs[1] = cfg
}

// startAndCheck starts the member, and checks that it uses no revision for a second time.
func (h *histories) startAndCheck(how string) {
	h.t.Helper()
	h.startAll()
	n := h.nodes[1]
	ctx := patient(h.t)
	for round := range 3 {
		token, err := n.Lease(ctx, fmt.Append(nil, "lease after ", h.token), []byte("x"), MaxLease, 0)
		if err != nil || token <= h.table || token <= h.token {
			h.t.Fatalf("%s: a lease has the token %d, after %d and revision %d: %v", how, token, h.token, h.table, err)
		}
		h.token = token

		id := uint64(round + 1)
		held, err := lockOne(ctx, n, id, "lock", "somebody", true, func() {})
		if err != nil || held <= h.lock {
			h.t.Fatalf("%s: a lock has the token %d, after %d: %v", how, held, h.lock, err)
		}
		h.lock = held
		n.Unlock(id)

		mustSet(h.t, n, "k", fmt.Sprint(round))
		next, until, err := n.History(nil, []byte("k"))
		if err != nil {
			h.t.Fatal(err)
		}
		if c, ok := next(); !ok || c.Revision <= token || c.Revision > until {
			h.t.Fatalf("%s: a change has revision %d, after %d and until %d", how, c.Revision, token, until)
		}
		h.table = until
	}
}

func (h *histories) backup() {
	h.t.Helper()
	var b bytes.Buffer
	if err := h.nodes[1].Backup(patient(h.t), &b); err != nil {
		h.t.Fatal(err)
	}
	h.backups = append(h.backups, b.Bytes())
}

// TestRevisionsAreUsedOnce replaces a group several times, in random order: by a new group, a backup of any age, or a
// recovered group. No revision may be used twice.
func TestRevisionsAreUsedOnce(t *testing.T) {
	t.Parallel()
	for round := range *rounds {
		simulate(t, func(t *testing.T) { testRevisionsAreUsedOnce(t, round) })
	}
}

func testRevisionsAreUsedOnce(t *testing.T, round int) {
	h := &histories{group: newGroup(t, 1, nil)}
	h.startAndCheck("the first group")
	h.backup()

	r := rand.New(rand.NewPCG(need.Seed(t), uint64(round)))
	for _, step := range r.Perm(9) {
		before := h.table
		h.stopAll()
		how := "a new group"
		switch step % 3 {
		case 0:
			h.newDirectory()
		case 1:
			i := r.IntN(len(h.backups))
			how = fmt.Sprintf("backup %d of %d", i, len(h.backups))
			h.newDirectory()
			if _, err := Restore(h.configs[1], how, func() io.Reader { return bytes.NewReader(h.backups[i]) }); err != nil {
				t.Fatal(err)
			}
		case 2:
			how = "a recovered group"
			if _, err := Recover(patient(t), h.configs[1]); err != nil {
				t.Fatal(err)
			}
		}

		h.startAndCheck(how)
		n := h.nodes[1]
		for _, since := range []uint64{1, before, h.table + 1, h.table + 1<<45} {
			err := n.Reach(patient(t), since)
			if err == nil {
				_, _, err = n.History(&since, nil)
			}
			if e := wantCode(t, err, CodeForgotten); e.Hint == "" {
				t.Errorf("the history since revision %d: got %+v, want an error with a hint", since, e)
			}
		}
		h.backup()
	}
}

// TestRecoveredTwice recovers the wrong member of a group first, and then the one with the longer log. The second
// recovery must not reuse the tokens of the first.
func TestRecoveredTwice(t *testing.T) {
	t.Parallel()
	simulate(t, testRecoveredTwice)
}

func testRecoveredTwice(t *testing.T) {
	g := startGroup(t, 3, nil)
	mustSet(t, g.nodes[1], "k", "on all")
	g.stop(1)
	for range 3 {
		mustSet(t, g.nodes[3], "k", "not on member 1")
	}
	g.stopAll()

	last, token := uint64(0), uint64(0)
	for _, id := range []uint64{1, 3} {
		if _, err := Recover(patient(t), g.configs[id]); err != nil {
			t.Fatal(err)
		}
		n := g.start(id)
		g.awaitReady()
		held, err := n.Lease(patient(t), []byte("leader"), []byte("x"), MaxLease, 0)
		if err != nil || held <= max(token, last) {
			t.Errorf("member %d: got the token %d, %v; want one above %d", id, held, err, max(token, last))
		}

		for i := range 20 {
			mustSet(t, n, "k", fmt.Sprint(i))
		}
		if last > 0 {
			_, _, err := n.History(&last, nil)
			wantCode(t, err, CodeForgotten)
		}
		last = n.Revision()
		token = held
		g.stop(id)
	}
}

// TestReach checks that a lagging member waits for a revision that a client has already seen on another member, and
// does not report that revision as lost.
func TestReach(t *testing.T) {
	t.Parallel()
	simulate(t, testReach)
}

func testReach(t *testing.T) {
	held := make(chan struct{})
	release := func() {
		select {
		case <-held:
		default:
			close(held)
		}
	}
	g := startGroup(t, 3, func(c *Config) {
		if c.Number == 3 {
			c.test.written = func(value []byte) []byte {
				if string(value) == "later" {
					<-held
				}
				return value
			}
		}
	})

	t.Cleanup(release) // this cleanup runs before the members are stopped
	from, lags := g.nodes[1], g.nodes[3]
	if g.leader() == 3 {
		if err := from.Lead(patient(t), 1); err != nil {
			t.Fatal(err)
		}
	}

	mustSet(t, from, "k", "later")
	since := from.Revision()
	if now := lags.Revision(); now >= since {
		t.Fatalf("the member has already reached revision %d", now)
	}
	wantCode(t, lags.Reach(within(t, 50*time.Millisecond), since), CodeUnavailable)
	if next, until, err := lags.History(&since, nil); err != nil || until != since {
		t.Errorf("the history of the lagging member: got the end %d, %v; want %d", until, err, since)
	} else if _, ok := next(); ok {
		t.Error("it knows a change after a revision that it has not reached")
	}

	reached := make(chan error)
	go func() { reached <- lags.Reach(patient(t), since) }()
	release()
	if err := <-reached; err != nil {
		t.Error(describe(err))
	}
	wantCode(t, lags.Reach(patient(t), since+1), CodeForgotten)

	mustSet(t, from, "k", "latest")
	if err := lags.Changed(patient(t), since); err != nil {
		t.Fatal(err)
	}
	if _, whole := lags.Changes(since, func(c *history.Change) bool {
		if string(c.Value) != "latest" {
			t.Errorf("the change after revision %d is %+v, want the value latest", since, c)
		}
		return true
	}); !whole {
		t.Error("a revision that another member had is lost")
	}
}
