package cluster

import (
	"bytes"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/rs/zerolog"

	"github.com/raftproxy/raftproxy/cluster/internal/command"
	"github.com/raftproxy/raftproxy/internal/change"
	"github.com/raftproxy/raftproxy/internal/holder"
)

// TestRefusalsAreCounted makes each kind of write fail for lack of capacity. Each call must count once, and other
// errors must not count.
func TestRefusalsAreCounted(t *testing.T) {
	t.Parallel()
	onlySimulated(t, func(t *testing.T, _ *simulation) {
		var free atomic.Uint64
		free.Store(1 << 40)
		n := startGroup(t, 1, func(c *Config) {
			c.Quota = 10_000
			c.Memory = processOverhead + 8<<20
			c.test.freeSpace = free.Load
		}).nodes[1]

		var count uint64
		wantRefusal := func(what, code string, err error) {
			t.Helper()
			e := wantCode(t, err, code)
			count++
			s := n.Status()
			if s.RefusedWrites != count || s.LastRefusal == nil || s.LastRefusal.Message != e.Message {
				t.Fatalf("%s: the status has %d refusals and %v, want %d and %v", what, s.RefusedWrites, s.LastRefusal, count, e)
			}
		}
		errOf := func(_ any, err error) error { return err }

		key := []byte("k")
		wantCode(t, n.Set(patient(t), bytes.Repeat(key, 1000), key), CodeKeyTooLong)
		large := []change.Pair{{Key: key, Value: bytes.Repeat(key, 20_000)}}
		wantRefusal("a set", CodeQuota, n.Set(patient(t), key, large[0].Value))
		wantRefusal("a large set", CodeNoMemory, n.Set(patient(t), key, bytes.Repeat(key, 500_000)))
		wantRefusal("the check of a commit", CodeQuota, n.CheckCommit(patient(t), large))
		wantRefusal("a commit", CodeQuota, n.Commit(patient(t), large, 0))

		session := change.Change{Key: key, Value: bytes.Repeat(key, 9500), TTL: time.Hour}
		wantRefusal("an expiring value", CodeQuota, errOf(n.ChangeAll(patient(t), []change.Change{session})))
		half := bytes.Repeat(key, 6000)
		wantRefusal("a command that is split", CodeQuota,
			errOf(n.SetAll(patient(t), [][]byte{[]byte("a"), []byte("b")}, [][]byte{half, half})))

		// Locks have a separate size limit. Long descriptions of their holders reach it quickly.
		who := strings.Repeat("x", 500_000)
		var err error
		for i := 0; err == nil; i++ {
			_, err = n.LeaseLock(patient(t), strconv.Itoa(i), who, time.Hour, 0, 0)
		}
		wantRefusal("a leased lock", CodeQuota, err)
		request := holder.Request{ID: 1, Names: []string{"job"}, Who: who, Reach: time.Minute}
		wantRefusal("a lock", CodeQuota, errOf(n.Lock(patient(t), request)))
		if e := n.Status().LastRefusal; !strings.Contains(e.Message, "locks") || strings.Contains(e.Hint, "quota") {
			t.Errorf("got %q with the hint %q, want the limit of the locks, which no quota raises", e.Message, e.Hint)
		}

		free.Store(freeForSets)
		n.space.check()
		wantRefusal("a full disk", CodeDiskFull, n.Set(patient(t), key, key))
		txn := Txn{Then: []Operation{{put("k", strings.Repeat("x", 100_000))}}}
		wantRefusal("the KV", CodeDiskFull, errOf(n.KV().Commit(patient(t), txn)))
	})
}

// TestRefusalsAreLogged checks that the log reports the first refusal at once, and later refusals in one line per
// minute. The status must show the last refusal for a minute.
func TestRefusalsAreLogged(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var r refusals
		var log strings.Builder
		for second := range 300 {
			if second < 90 {
				r.note(errQuota(100))
			}
			r.report(zerolog.New(&log), command.Limits{Quota: 100})
			if _, recent := r.status(); (recent != nil) != (second < 149) {
				t.Errorf("at second %d, the status has the refusal %v", second, recent)
			}
			time.Sleep(time.Second)
		}

		var want string
		for _, count := range []string{"1", "60", "29"} {
			want += `{"level":"warn","refused":` + count + `,"sqlstate":"53400","reason":"` + errQuota(100).Message +
				`","remedy":"` + errQuota(100).Hint + `","message":"writes were refused for lack of capacity"}` + "\n"
		}
		if log.String() != want {
			t.Errorf("the log has:\n%swant:\n%s", log.String(), want)
		}

		log.Reset()
		r.note(errQuota(100))
		r.report(zerolog.New(&log), command.Limits{Quota: 256 << 20})
		if got := log.String(); !strings.Contains(got, `"refused":1`) || strings.Contains(got, errQuota(100).Hint) {
			t.Errorf("with a raised quota, the log has %q, want the refusal without its hint", got)
		}
	})
}

// TestRaisedQuotaEndsRefusal checks that the status drops a refusal when its quota is raised, because its hint could
// then lower the quota. Other changes of the limits must not hide the refusal.
func TestRaisedQuotaEndsRefusal(t *testing.T) {
	t.Parallel()
	onlySimulated(t, func(t *testing.T, _ *simulation) {
		n := startGroup(t, 1, nil).nodes[1]
		key, value := []byte("k"), bytes.Repeat([]byte("v"), 20_000)
		setLimit := func(name string, size int64) {
			t.Helper()
			if err := n.SetLimit(patient(t), name, size, true); err != nil {
				t.Fatal(err)
			}
		}

		for _, c := range []struct {
			what, quota, other string
			write              func() error
		}{
			{"a set", LimitQuota, LimitKVQuota, func() error { return n.Set(patient(t), key, value) }},
			{"an expiring value", LimitQuota, LimitKVQuota, func() error {
				_, err := n.ChangeAll(patient(t), []change.Change{{Key: key, Value: value[:9500], TTL: time.Hour}})
				return err
			}},
			{"the KV", LimitKVQuota, LimitQuota, func() error {
				_, err := n.KV().Commit(patient(t), Txn{Then: []Operation{Put(key, value, 0, false, false)}})
				return err
			}},
		} {
			setLimit(c.quota, 10_000)
			refused := c.write()
			wantCode(t, refused, CodeQuota)

			setLimit(c.other, 512<<20)
			setLimit(c.quota, 9000)
			if n.Status().LastRefusal == nil {
				t.Errorf("%s: the status has no refusal, although its quota was not raised", c.what)
			}

			setLimit(c.quota, 256<<20)
			if e := n.Status().LastRefusal; e != nil {
				t.Errorf("%s: with a raised quota, the status still advises %q", c.what, e.Hint)
			}
			n.proposer.refusals.note(refused) // a call can return after the quota has changed
			if e := n.Status().LastRefusal; e != nil {
				t.Errorf("%s: after a late refusal, the status advises %q", c.what, e.Hint)
			}
		}
	})
}

// TestQuotaHint checks that the hints suggest a larger quota than the current one.
func TestQuotaHint(t *testing.T) {
	for quota, want := range map[int64]string{100: "1MiB", 1<<20 + 1: "3MiB", 256 << 20: "512MiB", 1 << 30: "2048MiB"} {
		for setting, e := range map[string]*Error{"quota": errQuota(quota), "etcd-quota": errKVQuota(quota)} {
			if !strings.HasSuffix(e.Hint, "config set "+setting+" "+want+".") {
				t.Errorf("%s of %d bytes: the hint is %q, want %s", setting, quota, e.Hint, want)
			}
		}
	}
}

// TestCapacityFault checks for each limit that the status reports a full table exactly if a new key of 1 KiB is
// refused.
func TestCapacityFault(t *testing.T) {
	t.Parallel()
	onlySimulated(t, func(t *testing.T, _ *simulation) {
		var free atomic.Uint64
		free.Store(1 << 40)
		n := startGroup(t, 1, func(c *Config) {
			c.Memory = processOverhead + 4<<20
			c.test.freeSpace = free.Load
		}).nodes[1]

		key := []byte("new")
		want := func(what, code string) {
			t.Helper()
			fault := n.Status().CapacityFault
			err := n.Set(patient(t), key, bytes.Repeat([]byte("v"), probeBytes-len(key)))
			if code != "" {
				if e := wantCode(t, err, code); fault != e.Message {
					t.Errorf("%s: the status has %q, want %q", what, fault, e.Message)
				}
				return
			}
			if fault != "" || err != nil {
				t.Fatalf("%s: the status has %q, and the set returns %v, want no errors", what, fault, err)
			}
			if err := n.Delete(patient(t), key); err != nil {
				t.Fatal(err)
			}
		}
		setQuota := func(quota int64) {
			t.Helper()
			if err := n.SetLimit(patient(t), LimitQuota, quota, false); err != nil {
				t.Fatal(err)
			}
		}
		setFree := func(bytes uint64) {
			free.Store(bytes)
			n.space.check()
		}

		mustSet(t, n, "k", "1")
		exact := n.Status().Usage + probeBytes + 64
		setQuota(exact)
		want("the key fills the quota", "")
		setQuota(exact - 1)
		want("the key exceeds the quota by one byte", CodeQuota)
		setQuota(DefaultQuota)

		setFree(n.SnapshotSpace() + freeForSets + 1<<20)
		want("little disk space", "")
		setFree(freeForSets)
		want("a full disk", CodeDiskFull)
		setFree(1 << 40)

		for i, size := 0, 64<<10; size >= 256; i++ {
			if n.Set(patient(t), []byte(strconv.Itoa(i)), bytes.Repeat([]byte("v"), size)) != nil {
				size /= 2
			}
		}
		want("full memory", CodeNoMemory)
	})
}

// TestExpiringFault fills the share of the expiring values. The status must predict each refusal.
func TestExpiringFault(t *testing.T) {
	t.Parallel()
	onlySimulated(t, func(t *testing.T, _ *simulation) {
		n := startGroup(t, 1, nil).nodes[1]
		if err := n.SetLimit(patient(t), LimitQuota, 64<<10, true); err != nil {
			t.Fatal(err)
		}

		for i := 100; ; i++ {
			s := n.Status()
			session := change.Change{Kind: change.Set, Key: []byte(strconv.Itoa(i)), TTL: time.Hour,
				Value: bytes.Repeat([]byte("v"), probeBytes-3)}
			_, err := n.ChangeAll(patient(t), []change.Change{session})
			if (err != nil) != (s.ExpiringFault != "") || s.CapacityFault != "" {
				t.Fatalf("the write returns %v, but the status has %q and %q", err, s.ExpiringFault, s.CapacityFault)
			}
			if err != nil {
				return
			}
		}
	})
}
