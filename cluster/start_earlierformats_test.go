package cluster

import (
	"bytes"
	"cmp"
	"flag"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"testing"
	"time"

	"github.com/raftproxy/raftproxy/cluster/internal/command"
	"github.com/raftproxy/raftproxy/internal/change"
)

var keep = flag.Bool("keep", false,
	"write a data directory and a backup of this version to testdata/written, for later versions to read")

// earlierFeatureVersions has the feature versions of the archives that were written before version 8.
var earlierFeatureVersions = map[string]uint64{
	"2026-12-20.tar.gz":              3,
	"2026-12-23.tar.gz":              4,
	"2026-12-23-killed.tar.gz":       4,
	"2026-12-24.tar.gz":              4,
	"2026-12-24-records.tar.gz":      5,
	"2026-12-24-history.tar.gz":      6,
	"2026-12-26-add.tar.gz":          7,
	"2026-12-26-large-delete.tar.gz": 4,
	"2026-12-28-level-7.tar.gz":      7,
}

// TestReadEarlierFormats checks that members can read the data that this version and earlier ones have written: a
// directory with a log and a snapshot, and a backup. After a change of a format, run it with -keep, which adds a file
// and does not change the others.
func TestReadEarlierFormats(t *testing.T) {
	t.Parallel()
	if *keep {
		leaveOnDisk(t)
	}

	archives, err := filepath.Glob("testdata/written/*.tar.gz")
	if err != nil || len(archives) == 0 {
		t.Fatal("there are no files in testdata/written")
	}
	for _, archive := range archives {
		t.Run(filepath.Base(archive), func(t *testing.T) {
			simulate(t, func(t *testing.T) { testReadEarlierFormat(t, archive) })
		})
	}
}

func testReadEarlierFormat(t *testing.T, archive string) {
	g := newGroup(t, 1, nil)
	cfg := g.configs[1]
	extract := exec.Command("tar", "-xzf", archive, "-C", tempDir(t))
	if out, err := extract.CombinedOutput(); err != nil {
		t.Fatalf("unpacking %s: %v\n%s", archive, err, out)
	}

	written := extract.Args[len(extract.Args)-1]
	cfg.DataDir = filepath.Join(written, "member")
	g.configs[1] = cfg
	g.startAll()

	if got := g.nodes[1].Status().FeatureVersion; got != command.BaseFeatureVersion {
		t.Errorf("the group has feature version %d after its start, want %d", got, command.BaseFeatureVersion)
	}

	version := cmp.Or(earlierFeatureVersions[filepath.Base(archive)], command.BaseFeatureVersion)
	records := version >= command.FeatureRecords
	if version >= command.FeatureAdd {
		wantValue(t, g.nodes[1], "counter", "-3")
	}
	marked := version >= command.FeatureCounters
	wantContent(t, g, records, marked)

	// Check that an earlier revision of a KV key can still be read, if the version that wrote the files supported that.
	// Such versions are recognized by their KV quota, which older ones lack.
	if n := g.nodes[1]; n.Limits().KVQuota != 0 {
		found, revision, err := n.KV().Range([]byte{0xff}, nil, 0)
		if err == nil {
			found, _, err = n.KV().Range([]byte{0xff}, nil, revision-2)
		}
		if err != nil || len(found) != 1 || found[0].Value()[0] != 0 {
			t.Errorf("the first version of the key: got %v, %v; want one key with the value 0", found, err)
		}
	}
	g.stopAll()

	cfg.DataDir = filepath.Join(written, "restored")
	cfg.ShmPath += "-restored"
	g.configs[1] = cfg

	backup, err := os.ReadFile(filepath.Join(written, "backup"))
	if err != nil {
		t.Fatal(err)
	}
	if _, err := Restore(cfg, "backup", func() io.Reader { return bytes.NewReader(backup) }); err != nil {
		t.Fatal(err)
	}

	g.startAll()
	wantContent(t, g, records, marked)
}

// wantContent checks the content that leaveOnDisk has written. The files of earlier versions lack some of it. The
// records parameter says whether they have the record of the primary, and marked says whether counters are flagged as
// such.
func wantContent(t *testing.T, g *group, records, marked bool) {
	t.Helper()
	content := g.agree()
	if token := content["leased"]; token != "" { // files of earlier versions have no lease
		n, err := strconv.ParseUint(token, 10, 64)
		held, e := g.nodes[1].Lease(patient(t), []byte("leased"), []byte(token), MaxLease, n)
		if err != nil || e != nil || held != n {
			t.Errorf("renewing the lease %s: got %d, %v, %v; want the same token", token, held, err, e)
		}
		all := allKeys(g.nodes[1], command.SpaceBytes)
		if len(all) != 1 || g.nodes[1].fsm.Lease(command.SpaceBytes, all[0].Lease()) == nil {
			t.Errorf("the keys in SpaceBytes are %+v, want one key with a lease", all)
		}
		delete(content, "leased")
	}

	if sum, ok := content["counter"]; ok && sum != "-3" { // files of earlier versions have no counter
		t.Errorf("the counter is %s, want -3", sum)
	}
	delete(content, "counter")

	list, err := g.nodes[1].Locks()
	if err != nil {
		t.Fatal(err)
	}
	for _, l := range list.Leases {
		if l.Counter != (marked && l.Key != "leased") {
			t.Errorf("the lease %+v: Counter is %t, want the opposite", l, l.Counter)
		}
		delete(content, l.Key)
	}

	if records {
		if r, err := g.nodes[1].Record("primary"); err != nil || string(r.Value) != "somewhere" {
			t.Errorf("the record of the primary: got %+v, %v; want the value somewhere", r, err)
		}
	}

	if len(content) != 2 || content["before"] != "the snapshot" || content["after"] != "the snapshot" {
		t.Errorf("the table has %v, want only the keys before and after", content)
	}
	if quota := g.nodes[1].Limits().Quota; quota != 1<<20 {
		t.Errorf("the quota is %d, want 1 MiB", quota)
	}
}

// leaveOnDisk writes an archive with a member's data directory and a backup to testdata/written.
func leaveOnDisk(t *testing.T) {
	t.Helper()
	g := startGroup(t, 1, nil)
	n := g.nodes[1]
	if err := n.SetLimit(patient(t), "quota", 1<<20, false); err != nil {
		t.Fatal(err)
	}

	// These changes are in the snapshot.
	mustSet(t, n, "before", "the snapshot")
	mustSet(t, n, "gone", "x")
	token, err := n.Lease(patient(t), []byte("leased"), []byte("x"), MaxLease, 0)
	if err != nil {
		t.Fatal(err)
	}
	mustSet(t, n, "leased", fmt.Sprint(token))

	if err := n.SetLimit(patient(t), LimitKVQuota, 1<<20, false); err != nil {
		t.Fatal(err)
	}
	if _, _, err := n.KV().Grant(patient(t), 7, MaxLease); err != nil {
		t.Fatal(err)
	}
	for value := range byte(3) {
		_, err := n.KV().Commit(patient(t), Txn{Then: []Operation{Put([]byte{0xff}, []byte{value}, 7, false, false)}})
		if err != nil {
			t.Fatal(err)
		}
	}

	if _, err := n.ChangeRecords(patient(t), Record{Key: "primary", Value: []byte("somewhere")}); err != nil {
		t.Fatal(err)
	}
	if _, err := lockOne(patient(t), n, 1, "lock", "somebody", true, func() {}); err != nil {
		t.Fatal(err)
	}
	mustAdd(t, n, "counter", -5)
	mustChange(t, n, change.Change{Kind: change.Add, Key: []byte("rate/before"), Amount: 1, TTL: MaxLease})

	n.beginSnapshot()
	poll(t, "a snapshot", func() error {
		if saved, _ := filepath.Glob(filepath.Join(n.data.Raft(), "*", "*", "*", "*", "*", "*.gbsnap")); len(saved) == 0 {
			return os.ErrNotExist
		}
		return nil
	})

	// These changes are only in the log.
	mustSet(t, n, "after", "the snapshot")
	mustAdd(t, n, "counter", 2)
	mustChange(t, n, change.Change{Kind: change.Add, Key: []byte("rate/after"), Amount: 1, TTL: MaxLease})
	if err := n.Delete(patient(t), []byte("gone")); err != nil {
		t.Fatal(err)
	}

	var backup bytes.Buffer
	if err := n.Backup(patient(t), &backup); err != nil {
		t.Fatal(err)
	}
	g.stopAll()

	dir := t.TempDir()
	if err := os.WriteFile(filepath.Join(dir, "backup"), backup.Bytes(), 0o600); err != nil {
		t.Fatal(err)
	}
	if err := os.Rename(n.cfg.DataDir, filepath.Join(dir, "member")); err != nil {
		t.Fatal(err)
	}

	if err := os.MkdirAll("testdata/written", 0o755); err != nil {
		t.Fatal(err)
	}
	name := "testdata/written/" + time.Now().Format(time.DateOnly) + ".tar.gz"
	if out, err := exec.Command("tar", "-czf", name, "-C", dir, "backup", "member").CombinedOutput(); err != nil {
		t.Fatalf("packing %s: %v\n%s", name, err, out)
	}
}
