package raft

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/lni/dragonboat/v4/config"
	"github.com/lni/dragonboat/v4/plugin/tan"
	pb "github.com/lni/dragonboat/v4/raftpb"
	"github.com/lni/vfs"
	"github.com/rs/zerolog"
)

func update(state pb.State, entries ...pb.Entry) []pb.Update {
	return []pb.Update{{ShardID: shardID, ReplicaID: 1, State: state, EntriesToSave: entries}}
}

func entry(index, term uint64, size int) pb.Entry {
	return pb.Entry{Index: index, Term: term, Type: pb.EncodedEntry, Cmd: make([]byte, size)}
}

// directory implements Directory in memory. format is the format of the data directory.
type directory struct {
	format          int
	started, copied bool
}

func (d *directory) Started() bool      { return d.started }
func (d *directory) MarkStarted() error { d.started = true; return nil }
func (d *directory) Copied() bool       { return d.copied }
func (d *directory) UseFormat() error   { d.format = 3; return nil }

// testConfig returns the configuration of a Replica with ID 1 and an empty directory.
func testConfig(t *testing.T) *Config {
	t.Helper()
	return &Config{
		ID: 1, Dir: filepath.Join(t.TempDir(), "raft", "1"), Directory: &directory{format: 3}, QueueBytes: 1 << 20,
		AwaitSpace: func() {}, Synced: func(time.Duration) {}, LeaderChanged: func(*Leadership) {},
		Closing: make(chan struct{}), Logger: zerolog.Nop(),
	}
}

const testGroup = 5

func openStore(cfg *Config) (*logStore, error) {
	r := &Replica{cfg: *cfg, group: testGroup}
	host, err := r.hostConfig()
	if err != nil {
		return nil, err
	}
	return openLog(host, cfg)
}

// tanHost prepares the directory in which earlier versions of raftproxy kept their Raft log, in the format of Tan
// (dragonboat's own log store). It returns that directory, and the dragonboat configuration for it.
func tanHost(t *testing.T, cfg *Config) (host config.NodeHostConfig, dir string) {
	t.Helper()
	cfg.Directory.(*directory).format = 2
	host, err := (&Replica{cfg: *cfg, group: testGroup}).hostConfig()
	if err != nil {
		t.Fatal(err)
	}

	name, err := os.Hostname()
	if err != nil {
		t.Fatal(err)
	}
	dir = filepath.Join(cfg.Dir, name, fmt.Sprintf("%020d", host.DeploymentID))
	if err := os.MkdirAll(dir, 0o700); err != nil {
		t.Fatal(err)
	}
	host.Expert.FS = vfs.Default
	return host, dir
}

// TestSaveWaitsForSpace checks that writes to the log block while the disk is full, and continue when there
// is space. A call that writes nothing must not block.
func TestSaveWaitsForSpace(t *testing.T) {
	cfg := testConfig(t)
	asked, hasSpace := make(chan struct{}), make(chan struct{})
	cfg.AwaitSpace = func() { asked <- struct{}{}; <-hasSpace }
	db, err := openStore(cfg)
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()

	if err := db.SaveRaftState(update(pb.State{}), 1); err != nil {
		t.Fatal(err)
	}

	saved := make(chan error, 1)
	go func() { saved <- db.SaveRaftState(update(pb.State{Term: 1}, entry(1, 1, 10)), 1) }()
	<-asked
	select {
	case err := <-saved:
		t.Fatalf("saved on a full disk (%v)", err)
	default:
	}

	close(hasSpace)
	if err := <-saved; err != nil {
		t.Fatal(err)
	}
}

// slowDirectory is a directory whose MarkStarted blocks until the channel stored is closed.
type slowDirectory struct {
	directory
	stored chan struct{}
}

func (d *slowDirectory) MarkStarted() error { <-d.stored; return d.directory.MarkStarted() }

// TestMarkStartedIsDurableFirst checks that the first write to the log does not return until the directory has stored
// the started flag. The library acknowledges entries and votes only after that write has returned.
func TestMarkStartedIsDurableFirst(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cfg := testConfig(t)
		dir := &slowDirectory{directory{format: 3}, make(chan struct{})}
		cfg.Directory = dir
		db, err := openStore(cfg)
		if err != nil {
			t.Fatal(err)
		}
		defer db.Close()

		saved := make(chan error, 1)
		go func() { saved <- db.SaveRaftState(update(pb.State{Term: 1}, entry(1, 1, 10)), 1) }()
		synctest.Wait()
		if len(saved) > 0 {
			t.Error("the write returned before the flag was stored")
		}

		close(dir.stored)
		if err := <-saved; err != nil || !dir.Started() {
			t.Errorf("got error %v and started = %t, want no error and true", err, dir.Started())
		}
	})
}

// TestAdoptsTan checks that converting the log of an earlier version keeps its state and entries, whether the process
// was stopped or killed.
func TestAdoptsTan(t *testing.T) {
	t.Parallel()
	var entries []pb.Entry
	for i := range uint64(100) {
		entries = append(entries, entry(i+1, 2, 3000))
	}
	others := pb.Snapshot{ShardID: shardID, Index: 90, Term: 3}

	for name, c := range map[string]struct {
		updates []pb.Update
		want    []pb.Entry
		commit  uint64
	}{
		"entries": {update(pb.State{Term: 2, Vote: 3, Commit: 50}, entries...), entries, 50},
		"a snapshot from another member that replaces the log": {append(update(pb.State{Term: 2, Commit: 50}, entries...),
			pb.Update{ShardID: shardID, ReplicaID: 1, State: pb.State{Term: 3, Commit: 90}, Snapshot: others}), nil, 90},
		"and entries after it": {append(append(update(pb.State{Term: 2, Commit: 50}, entries...),
			pb.Update{ShardID: shardID, ReplicaID: 1, State: pb.State{Term: 3, Commit: 90}, Snapshot: others}),
			update(pb.State{Term: 3, Commit: 91}, entry(91, 3, 10))...), []pb.Entry{entry(91, 3, 10)}, 91},
	} {
		for _, killed := range []bool{false, true} {
			t.Run(fmt.Sprint(name, ", killed: ", killed), func(t *testing.T) {
				cfg := testConfig(t)
				host, dir := tanHost(t, cfg)
				old, err := tan.Factory.Create(host, nil, []string{dir}, nil)
				if err != nil {
					t.Fatal(err)
				}
				if err := old.SaveBootstrapInfo(shardID, 1, pb.Bootstrap{Join: true}); err != nil {
					t.Fatal(err)
				}

				for _, u := range c.updates {
					if ss := &u.Snapshot; ss.Index > 0 {
						file := filepath.Join(dir, "part", "replica", "snapshot", "file")
						err := errors.Join(os.MkdirAll(filepath.Dir(file), 0o700), os.WriteFile(file, emptySnapshotFile(), 0o600))
						if err != nil {
							t.Fatal(err)
						}
						ss.Filepath = "/another/place/part/replica/snapshot/file"
						ss.FileSize = uint64(len(emptySnapshotFile()))
					}
					if err := old.SaveRaftState([]pb.Update{u}, 1); err != nil {
						t.Fatal(err)
					}
				}

				if !killed {
					if err := old.Close(); err != nil {
						t.Fatal(err)
					}
				} else {
					defer old.Close()
				}
				if killed { // also simulate an earlier conversion that was interrupted
					part := filepath.Join(dir, logDir+".part")
					err := errors.Join(os.Mkdir(part, 0o700),
						os.WriteFile(filepath.Join(part, "0000000000000001.log"), []byte("half"), 0o600), cfg.Directory.UseFormat())
					if err != nil {
						t.Fatal(err)
					}
				}

				for range 2 { // the second time, the log is converted already
					s, err := openStore(cfg)
					if err != nil {
						t.Fatal(err)
					}
					ss, _ := s.GetSnapshot(shardID, 1)
					rs, err := s.ReadRaftState(shardID, 1, ss.Index)
					if err != nil || rs.State.Commit != c.commit || rs.EntryCount != uint64(len(c.want)) {
						t.Errorf("the state: got %+v, %v; want the commit index %d and %d entries", rs, err, c.commit, len(c.want))
					}
					got, _, err := s.Log.IterateEntries(nil, 0, shardID, 1, rs.FirstIndex, rs.FirstIndex+rs.EntryCount, 0)
					if err != nil || !reflect.DeepEqual(got, c.want) {
						t.Errorf("the entries: got %d, %v; want the %d that were saved", len(got), err, len(c.want))
					}
					if b, err := s.GetBootstrapInfo(shardID, 1); err != nil || !b.Join {
						t.Errorf("the bootstrap record: got %+v, %v; want Join", b, err)
					}

					err = errors.Join(s.Close(), os.MkdirAll(filepath.Join(dir, tanDir, "what was not removed yet"), 0o700))
					if err != nil {
						t.Fatal(err)
					}
				}

				if s, err := openStore(cfg); err != nil || s.Close() != nil {
					t.Fatal(err)
				}
				if _, err := os.Stat(filepath.Join(dir, tanDir)); !os.IsNotExist(err) || cfg.Directory.(*directory).format != 3 {
					t.Errorf("the old log: got %v and format %d, want it removed and 3", err, cfg.Directory.(*directory).format)
				}
			})
		}
	}
}

// emptySnapshotFile returns the file that dragonboat creates for a snapshot of one byte.
func emptySnapshotFile() []byte {
	h := pb.SnapshotHeader{Version: fileVersion}
	raw := pb.MustMarshal(&h)
	h.HeaderChecksum = binary.BigEndian.AppendUint32(nil, crc32.ChecksumIEEE(raw))
	raw = pb.MustMarshal(&h)
	b := append(binary.LittleEndian.AppendUint64(nil, uint64(len(raw))), raw...)
	b = append(b, make([]byte, fileHeader-len(b))...)
	b = append(b, 'x')
	b = binary.BigEndian.AppendUint32(b, crc32.ChecksumIEEE([]byte("x")))
	return append(b, make([]byte, fileTail)...)
}

func TestLastElements(t *testing.T) {
	for path, want := range map[string]string{
		"/a/old/7/part/rep/snap/file": "part/rep/snap/file", "part/rep/snap/file": "part/rep/snap/file", "file": "file",
	} {
		if got := lastElements(path, snapshotDepth); got != want {
			t.Errorf("lastElements(%q) = %q, want %q", path, got, want)
		}
	}
}

func TestFloor(t *testing.T) {
	name := filepath.Join(t.TempDir(), floorFile)
	reopen := func() *floor {
		t.Helper()
		f, err := openFloor(name)
		if err != nil {
			t.Fatal(err)
		}
		return f
	}

	f := reopen()
	for i := uint64(1); i < 10; i++ {
		f.raise(i*10, i, 0)
		f.raise(3, 0, 0) // ignored, since the recorded index and term never decrease
		f.raise(1000, 1000, time.Hour)
		f.close()
		f = reopen()
		if f.index != i*10 || f.term != i {
			t.Fatalf("after reopening: got index %d and term %d, want %d and %d", f.index, f.term, i*10, i)
		}
	}

	newest, older := int64(f.turn%2)*floorSlot, int64((f.turn+1)%2)*floorSlot
	if _, err := f.f.WriteAt([]byte("torn"), newest+20); err != nil {
		t.Fatal(err)
	}
	f.close()
	f = reopen()
	if f.index != 80 || f.term != 8 {
		t.Errorf("with the newest record torn: got index %d and term %d, want 80 and 8", f.index, f.term)
	}

	f.f.WriteAt([]byte("torn"), older+20)
	f.close()
	if _, err := openFloor(name); err == nil {
		t.Error("a floor with two damaged records was accepted")
	}
}

func FuzzFloor(f *testing.F) {
	f.Add(encodeFloor(1, 2, 3))
	f.Fuzz(func(t *testing.T, b []byte) {
		turn, index, term, ok := decodeFloor(b)
		if ok && fmt.Sprintf("%x", encodeFloor(turn, index, term)) != fmt.Sprintf("%x", b) {
			t.Fatalf("% x was decoded to a different record", b)
		}
	})
}

// TestLogEndsBeforeCommitIndex checks that opening a log fails if its last entry is below its commit index. Lost
// entries are normally detected with the floor, a separately stored index that the log is known to have reached. Here
// the floor is out of date, so only the commit index reveals the loss.
func TestLogEndsBeforeCommitIndex(t *testing.T) {
	cfg := testConfig(t)
	db, err := openStore(cfg)
	if err != nil {
		t.Fatal(err)
	}
	// Write to the underlying log directly, so that the floor is not raised.
	err = db.Log.SaveRaftState(update(pb.State{Term: 1, Commit: 2}, entry(1, 1, 10)), 1)
	if err := errors.Join(err, db.Close()); err != nil {
		t.Fatal(err)
	}

	if _, err := openStore(cfg); err == nil || !strings.Contains(err.Error(), "had reached index 2 and term 1") {
		t.Errorf("opening the log: got %v, want \"had reached index 2 and term 1\"", err)
	}
}

// TestLastRecordExceedsCache checks that a reopened log includes its last record, even if that record is too large for
// the cache.
func TestLastRecordExceedsCache(t *testing.T) {
	cfg := testConfig(t)
	db, err := openStore(cfg)
	if err != nil {
		t.Fatal(err)
	}
	entries := []pb.Entry{entry(1, 1, cacheBytes), entry(2, 1, cacheBytes)}
	if err := errors.Join(db.SaveRaftState(update(pb.State{Term: 1}, entries...), 1), db.Close()); err != nil {
		t.Fatal(err)
	}

	db, err = openStore(cfg)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = db.Close() }()
	if last, size := db.last.Load().Index, db.sinceSnapshot.Load(); last != 2 || size < 2*cacheBytes {
		t.Errorf("the log ends at %d, and has %d bytes; want 2, and at least %d", last, size, 2*cacheBytes)
	}
}
