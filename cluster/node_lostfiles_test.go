package cluster

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/lni/vfs"
	"github.com/rs/zerolog"

	"github.com/raftproxy/raftproxy/cluster/internal/datadir"
)

// noticeLimit is the time within which a member must have saved its lost files again, or must refuse writes.
const noticeLimit = 2 * time.Second

// Patterns for files in a data directory.
const (
	logPattern         = "raft/*/*/*/log/*.log"
	snapshotDirPattern = "raft/*/*/*/snapshot-part-*"
	snapshotPattern    = snapshotDirPattern + "/*/*/*.gbsnap"
)

// deletions are the parts of a data directory that a running member can save again.
var deletions = []struct{ name, pattern string }{
	{"log files", logPattern},
	{"log directory", "raft/*/*/*/log"},
	{"snapshot file", snapshotPattern},
	{"snapshot directory", snapshotDirPattern},
	{"log and snapshot", "raft/*/*"},
	{"identity", datadir.IdentityFile},
	{"lock", datadir.LockFile},
}

func mustSucceed(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// find returns the paths in a member's data directory that match a pattern.
func (d *disks) find(id uint64, pattern string) []string {
	paths, _ := filepath.Glob(filepath.Join(d.configs[id].DataDir, pattern))
	return paths
}

// removeFiles removes the paths that find returns, and returns their number.
func (d *disks) removeFiles(id uint64, pattern string) int {
	d.t.Helper()
	synctest.Wait()
	paths := d.find(id, pattern)
	for _, path := range paths {
		mustSucceed(d.t, os.RemoveAll(path))
	}
	return len(paths)
}

// moveAway moves a member's data directory elsewhere.
func (d *disks) moveAway(id uint64) (moveBack func()) {
	d.t.Helper()
	dir, away := d.configs[id].DataDir, filepath.Join(tempDir(d.t), "away")
	synctest.Wait()
	mustSucceed(d.t, os.Rename(dir, away))
	return func() {
		if _, err := os.Stat(dir); !errors.Is(err, fs.ErrNotExist) {
			d.t.Errorf("stat of the moved directory: got %v, want that it does not exist", err)
		}
		mustSucceed(d.t, os.Rename(away, dir))
	}
}

// wantNoDirectory checks that a member refuses writes, and names the reason.
func wantNoDirectory(t testing.TB, n *Node) {
	t.Helper()
	wantWords(t, n.Ready(), "data directory were moved or deleted", n.cfg.DataDir)
	err := n.Set(within(t, time.Second), []byte("refused"), []byte("v"))
	wantCode(t, err, CodeUnavailable)
	wantWords(t, err, "data directory were moved or deleted")
}

// logCounts counts the messages that members log.
type logCounts struct {
	mu     sync.Mutex
	counts map[string]int
}

func (l *logCounts) Write(line []byte) (int, error) {
	var entry struct{ Message, Component string }
	err := json.Unmarshal(line, &entry)

	l.mu.Lock()
	defer l.mu.Unlock()
	if entry.Component != "dragonboat" && l.counts != nil { // the library's lines may come from any test
		l.counts[entry.Message]++
	}
	return len(line), err
}

// take returns the counts since the previous call.
func (l *logCounts) take() map[string]int {
	l.mu.Lock()
	defer l.mu.Unlock()
	counts := l.counts
	l.counts = make(map[string]int)
	return counts
}

// linesWith returns the sum of the counts of the messages that contain the words.
func linesWith(counts map[string]int, words string) (sum int) {
	for message, count := range counts {
		if strings.Contains(message, words) {
			sum += count
		}
	}
	return sum
}

// watchedFiles counts the snapshots that members begin to write, and calls a function before each write to one.
type watchedFiles struct {
	vfs.FS
	begun   atomic.Int64
	writing atomic.Pointer[func(name string)]
}

func (w *watchedFiles) MkdirAll(name string, mode os.FileMode) error {
	if filepath.Ext(name) == ".generating" {
		w.begun.Add(1)
	}
	return w.FS.MkdirAll(name, mode)
}

func (w *watchedFiles) Create(name string) (vfs.File, error) {
	f, err := w.FS.Create(name)
	if err != nil || filepath.Ext(name) != ".gbsnap" {
		return f, err
	}
	return watchedFile{f, w, name}, nil
}

type watchedFile struct {
	vfs.File
	w    *watchedFiles
	name string
}

func (f watchedFile) Write(p []byte) (int, error) {
	if writing := f.w.writing.Load(); writing != nil {
		(*writing)(f.name)
	}
	return f.File.Write(p)
}

// watchedGroup is a group whose members have a snapshot and later entries. They take no further snapshot on their own.
type watchedGroup struct {
	*disks
	log   logCounts
	files watchedFiles
	full  atomic.Bool // the disks report no free space
}

// withFiles runs a test with a watchedGroup.
func withFiles(t *testing.T, size int, test func(*testing.T, *watchedGroup)) {
	t.Parallel()
	onlySimulated(t, func(t *testing.T, _ *simulation) {
		g := &watchedGroup{files: watchedFiles{FS: vfs.Default}}
		g.disks = &disks{acknowledged: make(map[string]string), group: startGroup(t, size, func(c *Config) {
			c.CompactionOverhead = 2
			c.Logger = zerolog.New(&g.log).Level(zerolog.InfoLevel)
			c.test.raft.Files = func(vfs.FS) vfs.FS { return &g.files }
			c.test.freeSpace = func() uint64 {
				if g.full.Load() {
					return 0
				}
				return 1 << 40
			}
		})}
		g.set(1, 10)
		g.snapshot()
		g.set(1, 10)
		time.Sleep(2 * time.Second) // wait until all links are up
		g.log.take()
		test(t, g)
	})
}

// snapshot makes all running members take a snapshot.
func (g *watchedGroup) snapshot() {
	g.t.Helper()
	g.agree()
	for id, n := range g.nodes {
		if !n.raft.SnapshotAndWait(within(g.t, time.Second), true) {
			g.t.Fatalf("member %d has saved no snapshot", id)
		}
	}
}

// wantQuiet checks that the members begin no snapshot for a minute, and log nothing about their files.
func (g *watchedGroup) wantQuiet() {
	g.t.Helper()
	g.log.take()
	before := g.files.begun.Load()
	time.Sleep(time.Minute)

	if begun := g.files.begun.Load() - before; begun > 0 {
		g.t.Errorf("%d snapshots were begun, want none", begun)
	}
	for message, count := range g.log.take() {
		if count > 1 || strings.Contains(message, "directory") || strings.Contains(message, "snapshot") {
			g.t.Errorf("%q was logged %d times", message, count)
		}
	}
}

// restartAndCheck restarts all members at once, and checks that they have every acknowledged write.
func (g *watchedGroup) restartAndCheck() {
	g.t.Helper()
	g.stopAll()
	g.startEach()
	g.check()
}

// TestFilesRemoved removes files of a running member. It must log that, and save them again once.
func TestFilesRemoved(t *testing.T) {
	t.Parallel()
	for _, deletion := range deletions {
		t.Run(deletion.name, func(t *testing.T) {
			withFiles(t, 1, func(t *testing.T, g *watchedGroup) {
				large := strings.Repeat("v", 400_000) // the log needs several files
				for i := range 4 {
					mustSet(t, g.nodes[1], fmt.Sprint("large", i), large)
					g.acknowledged[fmt.Sprint("large", i)] = large
				}

				if g.removeFiles(1, deletion.pattern) == 0 {
					t.Fatal("there is nothing to remove")
				}
				g.set(1, 5)
				time.Sleep(noticeLimit)
				if counts := g.log.take(); linesWith(counts, "deleted") == 0 {
					t.Errorf("the log does not report the deletion: %v", counts)
				}
				if len(g.find(1, deletion.pattern)) == 0 {
					t.Errorf("%s is still missing", deletion.pattern)
				}

				g.wantQuiet()
				g.set(1, 5)
				g.restartAndCheck()
			})
		})
	}
}

// TestLogRemovedWithoutLeader removes the log files of a member that has no leader, and so cannot add to its log.
func TestLogRemovedWithoutLeader(t *testing.T) {
	withFiles(t, 3, func(_ *testing.T, g *watchedGroup) {
		g.stop(2)
		g.stop(3)
		time.Sleep(4 * electionTimeout)
		g.removeFiles(1, logPattern)
		time.Sleep(noticeLimit)
		g.restartAndCheck()
	})
}

// TestDirectorySwapped replaces the directory of a running member with an older copy. The member must lock the copy,
// and bring it up to date.
func TestDirectorySwapped(t *testing.T) {
	withFiles(t, 1, func(t *testing.T, g *watchedGroup) {
		old := g.copyOf(1)
		g.set(1, 10)
		g.snapshot()
		g.set(1, 10)

		synctest.Wait()
		g.putBack(1, old)
		g.set(1, 10)
		time.Sleep(noticeLimit)
		if _, err := datadir.Lock(g.configs[1].DataDir); !errors.Is(err, datadir.ErrInUse) {
			t.Fatalf("locking the copy: got %v, want %v", err, datadir.ErrInUse)
		}

		g.wantQuiet()
		g.set(1, 10)
		g.restartAndCheck()
	})
}

// TestRestartWithNewLockFile checks that a directory does not count as a copy after the running member has restored its
// lock file. A copy could not restart while another member is down.
func TestRestartWithNewLockFile(t *testing.T) {
	withFiles(t, 3, func(_ *testing.T, g *watchedGroup) {
		g.removeFiles(1, datadir.LockFile)
		time.Sleep(noticeLimit)
		g.stop(3)
		g.stop(1)
		g.start(1)
		g.awaitReady()
		g.set(1, 5)
		g.check()
	})
}

// TestSwappedCopyReturns swaps a copy in and out under a running member, and puts it back when it lacks acknowledged
// writes. It must still count as a copy.
func TestSwappedCopyReturns(t *testing.T) {
	withFiles(t, 3, func(_ *testing.T, g *watchedGroup) {
		old := g.copyOf(1)
		restoreOriginal := g.moveAway(1)
		g.putBack(1, old)
		time.Sleep(noticeLimit)
		restoreCopy := g.moveAway(1)
		restoreOriginal()
		time.Sleep(noticeLimit)

		g.stop(3)
		g.set(1, 5)
		g.stop(2)
		g.stop(1)
		g.empty(1)
		restoreCopy()
		g.start(1)
		g.wantWaiting(1, "copied or restored")
	})
}

// TestUnrepairedCopy swaps the directory of a running member for an older copy, whose log the member cannot repair. The
// directory must still count as a copy at the next start.
func TestUnrepairedCopy(t *testing.T) {
	withFiles(t, 3, func(t *testing.T, g *watchedGroup) {
		old := g.copyOf(1)
		g.set(1, 10)
		synctest.Wait()
		g.putBack(1, old)
		dir := filepath.Dir(g.find(1, logPattern)[0])
		mustSucceed(t, errors.Join(os.Rename(dir, dir+".old"), os.Symlink("missing", dir)))
		time.Sleep(noticeLimit)

		g.stop(3)
		g.stop(1)
		mustSucceed(t, errors.Join(os.Remove(dir), os.Rename(dir+".old", dir)))
		g.start(1)
		g.wantWaiting(1, "copied or restored")
	})
}

// TestDirectoryOfOtherMember replaces the directory of a running member with that of another member. The member must
// leave it unchanged.
func TestDirectoryOfOtherMember(t *testing.T) {
	withFiles(t, 3, func(t *testing.T, g *watchedGroup) {
		g.putBack(1, g.copyOf(2))
		time.Sleep(noticeLimit)
		wantNoDirectory(t, g.nodes[1])
		if owner, _ := OwnerOf(g.configs[1].DataDir); owner != 2 {
			t.Errorf("the directory belongs to member %d, want 2", owner)
		}
	})
}

// TestDirectoryMissing moves the directory of a running member away. The member must refuse writes without a loop of
// snapshots or log lines, while the other members continue. It must resume when the directory is back.
func TestDirectoryMissing(t *testing.T) {
	t.Parallel()
	for name, size := range map[string]int{"single": 1, "leader": 3, "follower": 3} {
		t.Run(name, func(t *testing.T) {
			withFiles(t, size, func(t *testing.T, g *watchedGroup) {
				id := g.leader()
				if name == "follower" {
					id = nextMember(id)
				}
				moveBack := g.moveAway(id)
				time.Sleep(noticeLimit)
				wantNoDirectory(t, g.nodes[id])
				if counts := g.log.take(); linesWith(counts, "the data directory is lost") != 1 {
					t.Errorf("the log does not report the loss once: %v", counts)
				}
				if size > 1 {
					mustSucceed(t, g.nodes[nextMember(id)].Set(within(t, time.Second), []byte("other"), []byte("v")))
				}
				g.wantQuiet()

				moveBack()
				g.awaitReady()
				g.set(id, 5)
				g.restartAndCheck()
			})
		})
	}
}

// TestNoQuorumWithoutDirectory checks that a member without its directory neither acknowledges entries nor votes, even
// if it has had no leader since the deletion.
func TestNoQuorumWithoutDirectory(t *testing.T) {
	t.Parallel()
	t.Run("acknowledgment", func(t *testing.T) {
		withFiles(t, 3, func(t *testing.T, g *watchedGroup) {
			leader := g.leader()
			lost, stopped := otherMembers(leader)
			g.stop(stopped)
			g.empty(lost)
			time.Sleep(noticeLimit)
			if g.nodes[leader].Set(within(t, resumeLimit), []byte("k"), []byte("v")) == nil {
				t.Error("a write that is on one disk of three has succeeded")
			}
		})
	})

	t.Run("vote", func(t *testing.T) {
		withFiles(t, 3, func(t *testing.T, g *watchedGroup) {
			g.stop(3)
			simulationOf(t).isolate(1)
			time.Sleep(4 * electionTimeout)
			term := g.nodes[2].Status().Term
			g.empty(1)
			time.Sleep(noticeLimit)
			wantNoDirectory(t, g.nodes[1])

			simulationOf(t).Cut(nil)
			time.Sleep(30 * time.Second)
			if s := g.nodes[2].Status(); s.Leader != 0 || s.Term != term {
				t.Errorf("member 2 has the leader %d in term %d, want none in term %d", s.Leader, s.Term, term)
			}
		})
	})
}

// TestUnfinishedSnapshotRemoved removes a snapshot while it is written or received. Only that snapshot may fail.
func TestUnfinishedSnapshotRemoved(t *testing.T) {
	t.Parallel()
	for name, part := range map[string]func(string) string{"directory": filepath.Dir, "file": filepath.Clean} {
		removeNext := func(g *watchedGroup) {
			remove := func(file string) {
				g.files.writing.Store(nil)
				os.RemoveAll(part(file))
			}
			g.files.writing.Store(&remove)
		}

		t.Run("written "+name, func(t *testing.T) {
			withFiles(t, 1, func(t *testing.T, g *watchedGroup) {
				removeNext(g)
				if g.nodes[1].raft.SnapshotAndWait(within(t, time.Second), true) {
					t.Error("the removed snapshot counts as saved")
				}
				mustSucceed(t, g.nodes[1].Ready())
				g.set(1, 5)
				g.snapshot()
				g.restartAndCheck()
			})
		})

		t.Run("received "+name, func(t *testing.T) {
			withFiles(t, 3, func(t *testing.T, g *watchedGroup) {
				g.fallBehind(3)
				removeNext(g)
				g.start(3)
				g.check()
				if g.files.writing.Load() != nil {
					t.Error("no snapshot was removed")
				}
				g.restartAndCheck()
			})
		})
	}
}

// fallBehind stops a member of three, and makes the others delete the entries that it lacks.
func (g *watchedGroup) fallBehind(id uint64) {
	g.t.Helper()
	g.stop(id)
	g.set(nextMember(id), 20)
	g.snapshot()
	g.set(nextMember(id), 1)
}

// TestSnapshotToSendRemoved removes the leader's snapshot, and keeps the leader from saving another one while a member
// needs it. The leader must keep running, must retry at growing intervals, and must send its next snapshot.
func TestSnapshotToSendRemoved(t *testing.T) {
	withFiles(t, 3, func(t *testing.T, g *watchedGroup) {
		leader := g.leader()
		behind := nextMember(leader)
		g.fallBehind(behind)

		remove := func(file string) { os.Remove(file) }
		g.files.writing.Store(&remove)
		before := g.files.begun.Load()
		g.removeFiles(leader, snapshotDirPattern)
		g.start(behind)
		time.Sleep(time.Minute)
		if begun := g.files.begun.Load() - before; begun < 2 || begun > 7 {
			t.Errorf("%d snapshots were begun in a minute, want 2 to 7", begun)
		}
		mustSucceed(t, g.nodes[leader].Ready())

		g.files.writing.Store(nil)
		g.check()
		g.restartAndCheck()
	})
}

// truncateFiles truncates the files that find returns.
func (d *disks) truncateFiles(id uint64, pattern string) {
	d.t.Helper()
	synctest.Wait()
	for _, path := range d.find(id, pattern) {
		mustSucceed(d.t, os.Truncate(path, 0))
	}
}

// losses are ways in which a running member loses its log or its snapshot.
var losses = map[string]func(g *watchedGroup, id uint64){
	"log deleted":      func(g *watchedGroup, id uint64) { g.removeFiles(id, logPattern) },
	"log truncated":    func(g *watchedGroup, id uint64) { g.truncateFiles(id, logPattern) },
	"snapshot deleted": func(g *watchedGroup, id uint64) { g.removeFiles(id, snapshotPattern) },
	"snapshot replaced": func(g *watchedGroup, id uint64) {
		path := g.find(id, snapshotPattern)[0]
		g.removeFiles(id, snapshotPattern)
		mustSucceed(g.t, os.WriteFile(path, []byte("other"), 0o600))
	},
	"log truncated and extended": func(g *watchedGroup, id uint64) {
		synctest.Wait()
		for _, path := range g.find(id, logPattern) {
			info, err := os.Stat(path)
			mustSucceed(g.t, err)
			mustSucceed(g.t, errors.Join(os.Truncate(path, 0), os.Truncate(path, info.Size())))
		}
	},
}

// TestStopAfterLoss stops a member before its next periodic check. It must still save its files again.
func TestStopAfterLoss(t *testing.T) {
	t.Parallel()
	for name, lose := range losses {
		t.Run(name, func(t *testing.T) {
			withFiles(t, 1, func(_ *testing.T, g *watchedGroup) {
				lose(g, 1)
				g.restartAndCheck()
			})
		})
	}
}

// TestLossOnAllMembers checks that each member logs the loss once, and saves its table while writes continue.
func TestLossOnAllMembers(t *testing.T) {
	t.Parallel()
	for name, lose := range losses {
		t.Run(name, func(t *testing.T) {
			withFiles(t, 3, func(t *testing.T, g *watchedGroup) {
				for id := range g.nodes {
					lose(g, id)
				}
				g.set(1, 5)
				time.Sleep(noticeLimit)
				if counts := g.log.take(); linesWith(counts, "was deleted")+linesWith(counts, "were deleted") != 3 {
					t.Errorf("the members do not report the loss once each: %v", counts)
				}
				g.wantQuiet()
				g.set(1, 5)
				g.restartAndCheck()
			})
		})
	}
}

// TestStatusOfLostSnapshot checks that the status reports a lost snapshot until the member has replaced it.
func TestStatusOfLostSnapshot(t *testing.T) {
	withFiles(t, 1, func(t *testing.T, g *watchedGroup) {
		remove := func(file string) { os.Remove(file) }
		g.files.writing.Store(&remove)
		g.removeFiles(1, snapshotPattern)
		time.Sleep(noticeLimit)
		if got := g.nodes[1].Status().SnapshotFault; got != TableUnsaved {
			t.Errorf("got the snapshot fault %q, want %q", got, TableUnsaved)
		}

		g.files.writing.Store(nil)
		time.Sleep(restorePause)
		if got := g.nodes[1].Status().SnapshotFault; got != "" {
			t.Errorf("got the snapshot fault %q, want none", got)
		}
	})
}

// TestStatusOfLostLogOnFullDisk checks that a full disk does not hide a deleted log that cannot be saved again.
func TestStatusOfLostLogOnFullDisk(t *testing.T) {
	withFiles(t, 1, func(t *testing.T, g *watchedGroup) {
		g.full.Store(true)
		time.Sleep(noticeLimit)

		// The disk only seems full, so a dangling link in place of the log's directory makes the writes fail.
		dir := filepath.Dir(g.find(1, logPattern)[0])
		synctest.Wait()
		mustSucceed(t, errors.Join(os.RemoveAll(dir), os.Symlink("missing", dir)))
		time.Sleep(noticeLimit)
		wantWords(t, g.nodes[1].Ready(), "is full")
		if got := g.nodes[1].Status().SnapshotFault; got != TableUnsaved {
			t.Errorf("got the snapshot fault %q, want %q", got, TableUnsaved)
		}

		mustSucceed(t, os.Remove(dir))
		g.full.Store(false)
		time.Sleep(noticeLimit)
		if got := g.nodes[1].Status().SnapshotFault; got != "" {
			t.Errorf("got the snapshot fault %q, want none", got)
		}
		g.restartAndCheck()
	})
}
