package cluster

import (
	"bytes"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"hash/crc32"
	"io/fs"
	"maps"
	"net"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/raftproxy/raftproxy/cluster/internal/datadir"
	"github.com/raftproxy/raftproxy/cluster/internal/raft"
	"github.com/raftproxy/raftproxy/cluster/internal/state"
	"github.com/raftproxy/raftproxy/internal/testing/need"
)

// readIdentity reads the identity file of a member.
func readIdentity(t *testing.T, cfg Config) datadir.Identity {
	t.Helper()
	raw, err := os.ReadFile(filepath.Join(cfg.DataDir, datadir.IdentityFile))
	if err != nil {
		t.Fatal(err)
	}
	var id datadir.Identity
	if err := json.Unmarshal(raw, &id); err != nil {
		t.Fatal(err)
	}
	return id
}

// wantRefusal starts the node twice, and expects the same error both times: a failed start must not repair or break
// anything.
func wantRefusal(t *testing.T, cfg Config, words ...string) {
	t.Helper()
	for range 2 {
		n, err := Start(cfg)
		if err == nil {
			n.Close()
			t.Fatalf("started, want an error with %q", words)
		}

		for _, w := range words {
			if !strings.Contains(err.Error(), w) {
				t.Errorf("error %q lacks %q", err, w)
			}
		}
		if strings.Contains(err.Error(), "\n") {
			t.Errorf("error %q has more than one line", err)
		}
	}
}

// startSingle starts a group with one member and sets 50 keys.
func startSingle(t *testing.T, change func(*Config)) *group {
	t.Helper()
	g := startGroup(t, 1, change)
	for i := range 50 {
		mustSet(t, g.nodes[1], fmt.Sprint("k", i), strings.Repeat("v", 1000))
	}
	return g
}

func TestSettingsRefused(t *testing.T) {
	t.Parallel()
	g := newGroup(t, 3, nil)
	foreign := filepath.Join(t.TempDir(), "notes")
	if err := os.WriteFile(foreign, bytes.Repeat([]byte("text\n"), 10000), 0o644); err != nil {
		t.Fatal(err)
	}

	for name, tc := range map[string]struct {
		change func(*Config)
		words  string
	}{
		"unknown host": {func(c *Config) { c.ListenAddress = "no..host:7001" }, "no such host"},
		"shared memory": {func(c *Config) { c.ShmPath = filepath.Join(c.DataDir, datadir.IdentityFile, "x") },
			"cannot be used (not a directory); choose another path"},
		"another file at the path of the shared memory": {func(c *Config) { c.ShmPath = foreign },
			"not a raftproxy shared-memory segment); choose another path"},
		"certificate": {func(c *Config) { c.TLS.Cert = filepath.Join(c.DataDir, "none") }, "member certificate"},
	} {
		t.Run(name, func(t *testing.T) {
			cfg := g.configs[1]
			cfg.DataDir = t.TempDir()
			cfg.Members = maps.Clone(cfg.Members)
			tc.change(&cfg)
			wantRefusal(t, cfg, tc.words)
		})
	}
}

// TestForeignShmDirectoryRefused checks that a node refuses a segment directory that belongs to another user, who could
// replace the table in it.
func TestForeignShmDirectoryRefused(t *testing.T) {
	t.Parallel()
	if os.Geteuid() != 0 {
		t.Skip("only root can change the owner of a directory")
	}
	cfg := newGroup(t, 1, nil).configs[1]
	dir := t.TempDir()
	if err := os.Chown(dir, 12345, -1); err != nil {
		t.Fatal(err)
	}
	cfg.ShmPath = filepath.Join(dir, "table")
	wantRefusal(t, cfg, "make the user that runs raftproxy the owner of the directory")
}

func TestIdentityRefused(t *testing.T) {
	t.Parallel()
	simulate(t, testIdentityRefused)
}

func testIdentityRefused(t *testing.T) {
	g := startSingle(t, nil)
	cfg := g.configs[1]
	second := cfg
	second.ShmPath += "2"
	wantRefusal(t, second, "in use by another process")
	g.stop(1)

	other := cfg
	other.Number = 2
	other.Members = map[uint64]string{2: cfg.RaftAddress}
	wantRefusal(t, other, "belongs to member 1, not to member 2")

	name := filepath.Join(cfg.DataDir, datadir.IdentityFile)
	good, err := os.ReadFile(name)
	if err != nil {
		t.Fatal(err)
	}
	for what, bad := range map[string]string{
		"is damaged": "{", "damaged": "{}",
		"format version 4": strings.Replace(string(good), `"format_version": 3`, `"format_version": 4`, 1),
	} {
		if err := os.WriteFile(name, []byte(bad), 0o600); err != nil {
			t.Fatal(err)
		}
		wantRefusal(t, cfg, what)
	}

	os.Remove(name)
	wantRefusal(t, cfg, "no identity.json")
	if err := os.WriteFile(name, good, 0o600); err != nil {
		t.Fatal(err)
	}

	// With the intact file restored, the member must start again.
	id := readIdentity(t, cfg).ID
	cfg.Members = nil                // the list of members is no longer needed
	cfg.RaftAddress = freeAddress(t) // the member's address may change too
	g.configs[1] = cfg
	g.startAll()
	wantValue(t, g.nodes[1], "k49", strings.Repeat("v", 1000))
	if got := readIdentity(t, cfg).ID; got != id {
		t.Errorf("after the restart, the member's ID is %v, want %v", got, id)
	}
	if m := g.nodes[1].Status().Members[0]; m.Address != cfg.RaftAddress {
		t.Errorf("address %s, want %s", m.Address, cfg.RaftAddress)
	}
}

// logFiles returns the log files that are not empty, oldest first.
func logFiles(t *testing.T, dir string) []string {
	t.Helper()
	var names []string
	filepath.WalkDir(dir, func(path string, d fs.DirEntry, err error) error {
		if err == nil && filepath.Ext(path) == ".log" {
			if info, err := d.Info(); err == nil && info.Size() > 0 {
				names = append(names, path)
			}
		}
		return nil
	})
	if len(names) == 0 {
		t.Fatal("no log files")
	}
	return names
}

func snapshotFiles(t *testing.T, dir string) []string {
	t.Helper()
	names, err := filepath.Glob(filepath.Join(dir, datadir.LogsDir, "*", "*", "*", "*", "*", "*", "*.gbsnap"))
	if err != nil || len(names) == 0 {
		t.Fatalf("no snapshots (%v)", err)
	}
	return names
}

// awaitSnapshot waits until a member's second snapshot has replaced its first, and its floor (the recorded lower bound
// for the end of the log) is up to date.
func awaitSnapshot(t *testing.T, n *Node, cfg Config) {
	t.Helper()
	poll(t, "the second snapshot, and the floor", func() error {
		found, _ := filepath.Glob(filepath.Join(cfg.DataDir, datadir.LogsDir, "*", "*", "*", "*", "*", "snapshot-*"))
		last := uint64(0)
		if len(found) == 1 {
			last, _ = strconv.ParseUint(strings.TrimPrefix(filepath.Base(found[0]), "snapshot-"), 16, 64)
		}
		floor, _, err := raft.ReadFloor(n.data.Raft())
		if last < 40 || floor < 50 || err != nil {
			// Set another key before the next attempt: the member takes its second snapshot only if a set follows the
			// first.
			mustSet(t, n, "k0", strings.Repeat("v", 1000))
			return fmt.Errorf("snapshots %q, floor %d (%v)", found, floor, err)
		}
		return nil
	})
}

func withDir(cfg Config, dir string) Config {
	cfg.DataDir = dir
	return cfg
}

// damages are kinds of damage to a data directory that is not in use.
var damages = []struct {
	name string
	do   func(t *testing.T, dir string) error
}{
	{"no Raft directory", func(_ *testing.T, dir string) error {
		return os.RemoveAll(filepath.Join(dir, datadir.LogsDir))
	}},
	{"empty Raft directory", func(_ *testing.T, dir string) error {
		os.RemoveAll(filepath.Join(dir, datadir.LogsDir))
		return os.Mkdir(filepath.Join(dir, datadir.LogsDir), 0o700)
	}},
	{"no log", func(_ *testing.T, dir string) error {
		found, err := filepath.Glob(filepath.Join(dir, datadir.LogsDir, "*", "*", "*", "log"))
		if err != nil || len(found) != 1 {
			return fmt.Errorf("found %q (%v)", found, err)
		}
		return os.RemoveAll(found[0])
	}},
	{"no log file", func(t *testing.T, dir string) error { return os.Remove(logFiles(t, dir)[0]) }},
	{"empty log file", func(t *testing.T, dir string) error { return os.Truncate(logFiles(t, dir)[0], 0) }},
	{"cut log file", func(t *testing.T, dir string) error { return cut(logFiles(t, dir)[0]) }},
	{"flipped bit at the end", func(t *testing.T, dir string) error {
		return flip(logFiles(t, dir)[0], func(size int) int { return size - 10 })
	}},
	{"flipped bit in the middle", func(t *testing.T, dir string) error {
		return flip(logFiles(t, dir)[0], func(size int) int { return size / 2 })
	}},
	{"no snapshot", func(t *testing.T, dir string) error { return os.Remove(snapshotFiles(t, dir)[0]) }},
	{"cut snapshot", func(t *testing.T, dir string) error { return cut(snapshotFiles(t, dir)[0]) }},
	{"flipped bit in the snapshot", func(t *testing.T, dir string) error {
		return flip(snapshotFiles(t, dir)[0], func(size int) int { return size / 2 })
	}},
}

func cut(name string) error {
	raw, err := os.ReadFile(name)
	if err != nil {
		return err
	}
	return os.Truncate(name, int64(len(trimPadding(raw))/2))
}

func flip(name string, where func(size int) int) error {
	raw, err := os.ReadFile(name)
	if err != nil {
		return err
	}
	at := where(len(trimPadding(raw)))
	for raw[at] == 0 { // skip the padding between two records
		at++
	}
	raw[at] ^= 0x10
	return os.WriteFile(name, raw, 0o600)
}

// trimPadding removes the zeros at the end of a file.
func trimPadding(raw []byte) []byte { return bytes.TrimRight(raw, "\x00") }

// TestLogRefused checks that no member starts with an incomplete log, whether it was stopped or killed.
func TestLogRefused(t *testing.T) {
	t.Parallel()
	simulate(t, testLogRefused)
}

func testLogRefused(t *testing.T) {
	g := startSingle(t, func(c *Config) { c.SnapshotEntries, c.CompactionOverhead = 20, 5 })
	cfg := g.configs[1]
	awaitSnapshot(t, g.nodes[1], cfg)
	killed := filepath.Join(tempDir(t), "killed")
	// Copy the running member's directory, which is what kill -9 would leave.
	if err := os.CopyFS(killed, os.DirFS(cfg.DataDir)); err != nil {
		t.Fatal(err)
	}
	g.stop(1)

	wantAll50 := func(t *testing.T, dir string) {
		g.configs[1] = withDir(cfg, dir)
		g.startAll()
		if got := len(listed(g.nodes[1])); got != 50 {
			t.Errorf("%d keys, want 50", got)
		}
		g.stop(1)
	}

	for _, d := range damages {
		for from, source := range map[string]string{"closed": cfg.DataDir, "killed": killed} {
			t.Logf("%s, %s", d.name, from)
			dir := filepath.Join(tempDir(t), "data")
			if err := os.CopyFS(dir, os.DirFS(source)); err != nil {
				t.Fatal(err)
			}
			if err := d.do(t, dir); err != nil {
				t.Fatal(err)
			}
			wantRefusal(t, withDir(cfg, dir), "members replace", "This directory is a copy")
			if err := os.RemoveAll(dir); err != nil {
				t.Fatal(err)
			}
		}
	}

	wantAll50(t, killed) // both directories start if they are not damaged
	wantAll50(t, cfg.DataDir)
}

// TestMovedDirectory moves the data directories to another host name and mount point, as happens with containers. They
// have a snapshot that other members need. All keys must survive.
func TestMovedDirectory(t *testing.T) {
	need.CIWithRace(t)
	t.Parallel()
	simulate(t, testMovedDirectory)
}

func testMovedDirectory(t *testing.T) {
	g := startGroup(t, 3, func(c *Config) { c.SnapshotEntries, c.CompactionOverhead = 50, 5 })
	for i := range 200 {
		mustSet(t, g.nodes[1], fmt.Sprint("k", i%20), fmt.Sprint(i))
	}
	want := g.agree()
	g.stopAll()

	host, err := os.Hostname()
	if err != nil {
		t.Fatal(err)
	}
	for id, cfg := range g.configs {
		moved := cfg
		moved.DataDir += "-moved"
		if err := os.Rename(cfg.DataDir, moved.DataDir); err != nil {
			t.Fatal(err)
		}
		root := filepath.Join(moved.DataDir, datadir.LogsDir, readIdentity(t, moved).ID.String())
		if err := os.Rename(filepath.Join(root, host), filepath.Join(root, "another-host")); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(filepath.Join(root, "dragonboat.ds"), []byte("of another host"), 0o600); err != nil {
			t.Fatal(err)
		}
		g.configs[id] = moved
	}

	g.startAll()
	if got := g.agree(); !maps.Equal(got, want) {
		t.Errorf("%d keys, want %d", len(got), len(want))
	}

	for id, n := range g.nodes {
		snapshot, _ := n.raft.SnapshotFile()
		if !strings.HasPrefix(snapshot, g.configs[id].DataDir) {
			t.Errorf("the snapshot of member %d is at %q, want it in %s", id, snapshot, g.configs[id].DataDir)
		}
		if _, err := os.Stat(snapshot); err != nil {
			t.Error(err)
		}
	}

	g.stopAll()
	root := filepath.Join(g.configs[1].DataDir, datadir.LogsDir, readIdentity(t, g.configs[1]).ID.String())
	if err := os.Mkdir(filepath.Join(root, "third-host"), 0o700); err != nil {
		t.Fatal(err)
	}
	wantRefusal(t, g.configs[1], "several host names")
}

// TestIdentityRecordsFirstStart checks that a data directory counts as started only once Raft has stored something in
// it, and that the start keeps the member's ID.
func TestIdentityRecordsFirstStart(t *testing.T) {
	t.Parallel()
	simulate(t, testIdentityRecordsFirstStart)
}

func testIdentityRecordsFirstStart(t *testing.T) {
	g := newGroup(t, 1, nil)
	cfg := g.configs[1]
	if err := cfg.complete(); err != nil {
		t.Fatal(err)
	}
	d, err := openDataDir(&cfg)
	if err != nil {
		t.Fatal(err)
	}

	before := readIdentity(t, cfg)
	if before.Started || before.Group != "" || before.ID == 0 || before.Number != 1 {
		t.Errorf("identity before Raft starts: got %+v, want number 1 with an ID, no group, and not started", before)
	}
	d.Close()

	// The directory has an identity but no log, as if the process had been killed. The first start must be repeatable.
	g.startAll()
	mustSet(t, g.nodes[1], "k", "v")
	if id := readIdentity(t, cfg); !id.Started || !id.Begun || id.ID != before.ID {
		t.Errorf("identity after Raft has started: got %+v, want ID %v, started and begun", id, before.ID)
	}
}

// fileHeader and fileTail are the sizes of dragonboat's header and trailer in a snapshot file.
const fileHeader, fileTail = 1024, 16

// TestNewerSnapshotRefused starts a member whose snapshot has the format of a later raftproxy version. The member must
// not become ready, must name the unknown format as the reason, and must leave its files unchanged.
func TestNewerSnapshotRefused(t *testing.T) {
	t.Parallel()
	simulate(t, testNewerSnapshotRefused)
}

func testNewerSnapshotRefused(t *testing.T) {
	g := startSingle(t, func(c *Config) { c.SnapshotEntries, c.CompactionOverhead = 20, 5 })
	awaitSnapshot(t, g.nodes[1], g.configs[1])
	g.stop(1)

	name := snapshotFiles(t, g.configs[1].DataDir)[0]
	raw, err := os.ReadFile(name)
	if err != nil {
		t.Fatal(err)
	}
	body := raw[fileHeader : len(raw)-fileTail-crc32.Size]
	at := -1
	// Search for raftproxy's snapshot header, which begins with the format and the applied index.
	for applied := uint64(0); applied < 100; applied++ {
		i := bytes.Index(body, binary.LittleEndian.AppendUint64([]byte{state.SnapshotSections}, applied))
		if i >= 0 && applied > 10 {
			at = i
		}
	}
	if at < 0 {
		t.Fatal("no snapshot in the snapshot file")
	}

	// The snapshot claims a later format, and has a valid checksum.
	body[at] = state.SnapshotSections + 1
	binary.BigEndian.PutUint32(raw[len(raw)-fileTail-crc32.Size:], crc32.ChecksumIEEE(body))
	if err := os.WriteFile(name, raw, 0o600); err != nil {
		t.Fatal(err)
	}

	n := g.start(1)
	poll(t, "the reason", func() error {
		err := n.Ready()
		if err == nil || !strings.Contains(err.Error(), "unknown snapshot format 5 (this version supports up to 4)") {
			return fmt.Errorf("ready: %v", err)
		}
		return nil
	})

	// After the original format number is restored, the snapshot must load again.
	g.stop(1)
	body[at] = state.SnapshotSections
	binary.BigEndian.PutUint32(raw[len(raw)-fileTail-crc32.Size:], crc32.ChecksumIEEE(body))
	if err := os.WriteFile(name, raw, 0o600); err != nil {
		t.Fatal(err)
	}
	g.startAll()
	if got := len(listed(g.nodes[1])); got != 50 {
		t.Errorf("%d keys, want 50", got)
	}
}

func TestPortInUse(t *testing.T) {
	t.Parallel()
	g := newGroup(t, 1, nil)
	l, err := net.Listen("tcp", g.configs[1].RaftAddress)
	if err != nil {
		t.Fatal(err)
	}
	wantRefusal(t, g.configs[1], "address already in use")
	closeListener(t, l)
	g.startAll() // the failed attempt must not keep the member from forming its group
	mustSet(t, g.nodes[1], "k", "v")
}

// TestRestartsFreeOldLogs checks that restarts do not fill the disk: each begins a log file, and old ones are
// removed.
func TestRestartsFreeOldLogs(t *testing.T) {
	t.Parallel()
	simulate(t, testRestartsFreeOldLogs)
}

func testRestartsFreeOldLogs(t *testing.T) {
	g := newGroup(t, 1, nil)
	for range 4 {
		g.startAll()
		mustSet(t, g.nodes[1], "k", "v")
		g.stop(1)
	}

	g.startAll()
	var blocks int64
	for _, name := range logFiles(t, g.configs[1].DataDir) {
		var st unix.Stat_t
		if err := unix.Stat(name, &st); err != nil {
			t.Fatal(err)
		}
		blocks += st.Blocks
	}
	if got := blocks * 512; got > 5<<20 {
		t.Errorf("the log takes %d MiB, want at most 5", got>>20)
	}
}

func TestOwnerOf(t *testing.T) {
	t.Parallel()
	simulate(t, testOwnerOf)
}

func testOwnerOf(t *testing.T) {
	g := startGroup(t, 1, nil)
	if number, address := OwnerOf(g.configs[1].DataDir); number != 1 || address != g.configs[1].RaftAddress {
		t.Errorf("the owner of member 1's directory: got %d, %q; want 1, %q", number, address, g.configs[1].RaftAddress)
	}
	if number, address := OwnerOf(t.TempDir()); number != 0 || address != "" {
		t.Errorf("the owner of an empty directory: got %d, %q; want none", number, address)
	}
}
