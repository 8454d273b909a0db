package cluster

import (
	"fmt"
	"net"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/lni/vfs"

	"github.com/raftproxy/raftproxy/cluster/internal/transport"
	"github.com/raftproxy/raftproxy/internal/change"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/simnet"
)

// absence is a test fixture: a group of three in which member 1 leads, and member 3 is stopped and misses the writes.
type absence struct {
	*group
	world    *simulation
	restored atomic.Int32 // snapshots that member 3 has loaded
}

func startAbsence(t *testing.T, s *simulation, change func(*Config)) *absence {
	a := &absence{world: s}
	a.group = startGroup(t, 3, func(c *Config) {
		c.SnapshotEntries, c.CompactionOverhead = 40, 5
		c.Observe = func(what Observed, _ time.Duration) {
			if what == SnapshotRestore && c.Number == 3 {
				a.restored.Add(1)
			}
		}
		change(c)
	})
	a.chooseLeader(1, 1)
	a.stop(3)
	return a
}

// fill adds the given number of 500 kB values to the table. It then makes the leader take a snapshot and delete its log
// entries, so that member 3 can only catch up from a snapshot.
func (a *absence) fill(values int) {
	for i := range values {
		mustSet(a.t, a.nodes[1], fmt.Sprint("fill/", i), strings.Repeat("x", 500_000))
	}
	// Wait until the leader has dropped its queued messages for the stopped member 3.
	time.Sleep(8 * time.Second)
	a.nodes[1].raft.SnapshotAndWait(a.t.Context(), false)
}

// comeBack starts member 3, which then receives rate bytes per second.
func (a *absence) comeBack(rate int) {
	a.world.SetLinks(func(_, to string) simnet.Link {
		if to == "3" {
			return simnet.Link{Rate: rate}
		}
		return simnet.Link{}
	})
	a.start(3)
}

// write overwrites one key count times, with ten writes a second.
func (a *absence) write(count, size int) {
	for range count {
		mustSet(a.t, a.nodes[1], "k", strings.Repeat("v", size))
		time.Sleep(100 * time.Millisecond)
	}
}

// pausedSnapshots calls pause before a snapshot is saved.
type pausedSnapshots struct {
	vfs.FS
	pause func()
}

func (f pausedSnapshots) Create(name string) (vfs.File, error) {
	if strings.Contains(name, ".generating") && strings.HasSuffix(name, ".gbsnap") {
		f.pause()
	}
	return f.FS.Create(name)
}

// TestOneSnapshotSuffices checks that a returning member catches up with a single snapshot, while clients keep writing
// at half the speed of its network link. The leader takes several new snapshots in the meantime, but must keep the log
// entries that the member still needs.
func TestOneSnapshotSuffices(t *testing.T) {
	need.CIWithRace(t)
	t.Parallel()
	for name, saving := range map[string]time.Duration{"idle leader": 0, "the leader is saving": 4 * time.Second} {
		t.Run(name, func(t *testing.T) {
			onlySimulated(t, func(t *testing.T, s *simulation) {
				var delay atomic.Int64
				a := startAbsence(t, s, func(c *Config) {
					c.test.raft.Files = func(files vfs.FS) vfs.FS {
						return pausedSnapshots{files, func() { time.Sleep(time.Duration(delay.Swap(0))) }}
					}
				})

				a.fill(2)
				a.write(10, 1)
				delay.Store(int64(saving))
				a.nodes[1].beginSnapshot()

				a.comeBack(100_000)
				a.write(400, 5000)
				behind := a.nodes[1].visibleIndex() - a.nodes[3].visibleIndex()
				if got := a.restored.Load(); got != 1 || behind > 10 {
					t.Errorf("the member has loaded %d snapshots, and is %d entries behind; want 1, and at most 10", got, behind)
				}
			})
		})
	}
}

// TestOneSnapshotAfterSlowSave lets a member return while the leader has been saving a snapshot for over a minute. The
// member must catch up with a single snapshot.
func TestOneSnapshotAfterSlowSave(t *testing.T) {
	need.CI(t)
	t.Parallel()
	onlySimulated(t, func(t *testing.T, s *simulation) {
		var delay atomic.Int64
		a := startAbsence(t, s, func(c *Config) {
			if c.Number == 1 {
				c.test.raft.Files = func(files vfs.FS) vfs.FS {
					return pausedSnapshots{files, func() { time.Sleep(time.Duration(delay.Swap(0))) }}
				}
			}
		})
		a.fill(2)
		delay.Store(int64(80 * time.Second))
		for delay.Load() != 0 { // until the leader begins its next snapshot
			a.write(1, 1)
		}
		for range 75 {
			a.write(1, 1)
			time.Sleep(900 * time.Millisecond)
		}

		a.comeBack(100_000)
		a.write(400, 1)
		if got := a.restored.Load(); got != 1 {
			t.Errorf("the member has loaded %d snapshots, want 1", got)
		}
	})
}

// TestHeldLogIsReleased checks each case in which a leader must stop keeping old log entries for a lagging member.
func TestHeldLogIsReleased(t *testing.T) {
	need.CIWithRace(t)
	t.Parallel()
	for name, event := range map[string]func(*absence, *smallDisk){
		"the member dies":      func(a *absence, _ *smallDisk) { a.stop(3); a.world.pass(75 * time.Second) },
		"the transfer stalls":  func(a *absence, _ *smallDisk) { a.world.isolate(3); a.world.pass(75 * time.Second) },
		"the disk fills up":    func(_ *absence, d *smallDisk) { d.leave(18 << 20) },
		"the link is too slow": func(a *absence, _ *smallDisk) { a.write(14, 500_000) },
	} {
		t.Run(name, func(t *testing.T) {
			onlySimulated(t, func(t *testing.T, s *simulation) {
				var disk smallDisk
				a := startAbsence(t, s, func(c *Config) {
					if c.Number == 1 {
						c.SnapshotBytes = 3 << 20
						disk.attach(c)
					}
				})

				a.fill(1)
				a.comeBack(10_000)
				time.Sleep(3 * time.Second)
				a.write(50, 80_000)
				oldest := oldestLogFile(t, disk.dir)
				if a.nodes[1].space.oldLog() < 3<<20 {
					t.Fatal("the leader has not kept its log")
				}

				event(a, &disk)
				a.write(50, 1)
				if oldestLogFile(t, disk.dir) == oldest {
					t.Errorf("the leader still has %s", oldest)
				}
			})
		})
	}
}

// hangingNetwork stops reading each connection after 3 MiB, until the recovered channel is closed. To the sender, that
// looks as if the receiver's disk hangs. The test cannot block a real sync instead: dragonboat would hold a mutex
// meanwhile, and the simulated clock stands still while a goroutine waits for a mutex.
type hangingNetwork struct {
	transport.Network
	recovered chan struct{}
}

func (n hangingNetwork) Listen(address string) (net.Listener, error) {
	l, err := n.Network.Listen(address)
	return hangingListener{l, n.recovered}, err
}

type hangingListener struct {
	net.Listener
	recovered chan struct{}
}

func (l hangingListener) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return &hangingConn{Conn: c, recovered: l.recovered}, nil
}

type hangingConn struct {
	net.Conn
	recovered chan struct{}
	read      int
}

func (c *hangingConn) Read(b []byte) (int, error) {
	if c.read >= 3<<20 {
		<-c.recovered
	}
	n, err := c.Conn.Read(b)
	c.read += n
	return n, err
}

// TestReceiverWithHangingDisk checks that a snapshot transfer ends if the receiver's disk hangs. The transfer must then
// block neither log compaction nor a leadership transfer.
func TestReceiverWithHangingDisk(t *testing.T) {
	need.CIWithRace(t)
	t.Parallel()
	for name, check := range map[string]func(*testing.T, *absence){
		"the log is released": func(t *testing.T, a *absence) {
			// Fill several log files, but not so many that the member falls too far behind.
			a.write(50, 400_000)
			oldest := oldestLogFile(t, a.nodes[1].cfg.DataDir)
			a.world.pass(75 * time.Second)
			a.write(50, 1)
			if oldestLogFile(t, a.nodes[1].cfg.DataDir) == oldest {
				t.Errorf("the leader still has %s", oldest)
			}
		},
		"the leader resigns": func(t *testing.T, a *absence) {
			resigned := a.nodes[1].raft.Leader().Changed()
			a.stop(2)
			select {
			case <-resigned:
			case <-time.After(10*time.Second + resumeLimit): // allow 10 s for the snapshot transfer to time out
				t.Error("member 1 still leads")
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			onlySimulated(t, func(t *testing.T, s *simulation) {
				recovered := make(chan struct{})
				defer close(recovered)
				a := startAbsence(t, s, func(c *Config) {
					c.SnapshotBytes = 3 << 20
					if c.Number == 3 {
						c.Network = hangingNetwork{c.Network, recovered}
					}
				})

				a.fill(30)
				a.start(3)
				time.Sleep(3 * time.Second)
				if a.nodes[3].raft.UnfinishedSnapshotBytes() == 0 {
					t.Fatal("member 3 is not receiving a snapshot")
				}
				check(t, a)
				if got := a.restored.Load(); got != 0 {
					t.Errorf("the member has loaded %d snapshots, so its disk did not hang", got)
				}
			})
		})
	}
}

func oldestLogFile(t *testing.T, dataDir string) string {
	t.Helper()
	files, _ := filepath.Glob(filepath.Join(dataDir, "raft/*/*/*/log/*.log"))
	if len(files) == 0 {
		t.Fatal("there is no log")
	}
	return files[0]
}

// TestLogOverhead checks that a leader keeps the last CompactionOverhead log entries after a snapshot, so that a
// stopped member can catch up from the log. That must also hold if the log's size in bytes has triggered the snapshot,
// and if the kept entries are too large for the in-memory entry cache.
func TestLogOverhead(t *testing.T) {
	need.CIWithRace(t)
	t.Parallel()
	for overhead, want := range map[uint64]int32{10: 1, 1_000_000: 0} {
		t.Run(fmt.Sprint(overhead), func(t *testing.T) {
			onlySimulated(t, func(t *testing.T, s *simulation) {
				a := startAbsence(t, s, func(c *Config) {
					c.SnapshotEntries, c.CompactionOverhead = 1_000_000, overhead
					c.SnapshotBytes = 20 << 20
				})

				a.write(18, 500_000)
				for a.nodes[1].raft.SnapshotIndex() == 0 {
					mustSet(t, a.nodes[1], "k", "v")
				}

				time.Sleep(8 * time.Second)
				a.startAll()
				if got := a.restored.Load(); got != want {
					t.Errorf("the member has loaded %d snapshots, want %d", got, want)
				}
			})
		})
	}
}

// startSmallAbsence returns a group whose member 3 is stopped, and needs a snapshot of 10 MB to catch up. It also
// returns the simulated disk of that member.
func startSmallAbsence(t *testing.T, s *simulation) (*absence, *smallDisk) {
	disk := new(smallDisk)
	a := startAbsence(t, s, func(c *Config) {
		if c.Number == 3 {
			disk.attach(c)
		}
	})
	a.fill(20)
	return a, disk
}

func TestSnapshotThatDoesNotFit(t *testing.T) {
	need.CIWithRace(t)
	t.Parallel()
	onlySimulated(t, func(t *testing.T, s *simulation) {
		a, disk := startSmallAbsence(t, s)
		disk.leave(8 << 20)
		n := a.start(3)
		time.Sleep(20 * time.Second)
		wantWords(t, n.Ready(), "too full for the leader's snapshot", "16 MiB")
		if disk.exceeded.Load() || n.raft.IncomingSnapshot() != nil {
			t.Error("the member has stored a part of the snapshot")
		}
		if got := n.peers.net.Traffic(1).Received; got > 12<<20 {
			t.Errorf("the member has received %d bytes, want at most 12 MiB", got)
		}

		disk.leave(100 << 20)
		a.awaitReady()
	})
}

// TestBrokenTransferFreesItsSpace checks that the files of an aborted snapshot transfer do not take the disk space that
// the next transfer needs.
func TestBrokenTransferFreesItsSpace(t *testing.T) {
	need.CIWithRace(t)
	t.Parallel()
	onlySimulated(t, func(t *testing.T, s *simulation) {
		a, disk := startSmallAbsence(t, s)
		disk.leave(19 << 20)
		a.comeBack(2_000_000)
		poll(t, "most of the snapshot arrives", func() error {
			if in := a.nodes[3].raft.IncomingSnapshot(); in == nil || in.Received < 6<<20 {
				return fmt.Errorf("%+v", in)
			}
			return nil
		})

		for _, c := range s.dialed(1, 3) {
			c.Reset()
		}
		time.Sleep(15 * time.Second)
		if a.restored.Load() != 1 || disk.exceeded.Load() {
			t.Errorf("%d snapshots were loaded, want 1 without exceeding the disk: %v", a.restored.Load(), a.nodes[3].Ready())
		}
	})
}

// TestIdleValuesAndStarts leaves expiring values unchanged for an hour. The leader periodically writes each value's
// remaining time to the log (a checkpoint), and many checkpoints share one small entry. They must still trigger
// snapshots, or the number of checkpoints that a restart replays would keep growing.
func TestIdleValuesAndStarts(t *testing.T) {
	t.Parallel()
	onlySimulated(t, func(t *testing.T, s *simulation) {
		const keys = 1000
		var snapshots atomic.Int32
		g := startGroup(t, 1, func(c *Config) {
			c.RTT = 500 * time.Millisecond // a long tick interval makes the simulation cheaper
			c.SnapshotEntries = 200
			c.Observe = func(what Observed, _ time.Duration) {
				if what == SnapshotSave {
					snapshots.Add(1)
				}
			}
		})
		mustChangeAll(t, g.nodes[1], manyChanges(change.Add, "session/", keys, 14*24*time.Hour))

		// Every eight minutes, each key gets a checkpoint, which saves its remaining time in the log.
		s.pass(time.Hour)
		g.stop(1)
		g.startAll()
		if replayed := g.nodes[1].fsm.UnsavedOperations(); replayed > 3*keys {
			t.Errorf("a start replays %d operations for %d keys, want at most %d", replayed, keys, 3*keys)
		}
		if n := snapshots.Load(); n < 2 || n > 5 {
			t.Errorf("there were %d snapshots in an hour, want one for every second round of checkpoints", n)
		}
	})
}

func TestDefaultLogLimitsGrowWithTable(t *testing.T) {
	const entries, bytes = DefaultSnapshotEntries, DefaultSnapshotBytes
	for name, c := range map[string]struct {
		entries, wantEntries           uint64
		bytes, wantBytes, size, memory int64
	}{
		"empty table":   {entries, entries, bytes, bytes, 0, 0},
		"default quota": {entries, entries, bytes, bytes, DefaultQuota, 0},
		"large table":   {entries, 450_000, bytes, 1152 << 20, 1152 << 20, 0},
		"other entries": {500, 500, bytes, 1 << 30, 1 << 30, 0},
		"other bytes":   {entries, 400_000, 300 << 20, 300 << 20, 1 << 30, 0},
		"memory limit":  {entries, 200_000, bytes, 512 << 20, 1 << 30, processOverhead + 1<<30},
	} {
		cfg := Config{SnapshotEntries: c.entries, SnapshotBytes: c.bytes, Memory: c.memory}
		if gotEntries, gotBytes := cfg.logLimits(c.size); gotEntries != c.wantEntries || gotBytes != c.wantBytes {
			t.Errorf("%s: got %d entries and %d bytes, want %d and %d",
				name, gotEntries, gotBytes, c.wantEntries, c.wantBytes)
		}
	}
}

// TestRestartKeepsSizeOfLog checks that a starting member counts all entries toward the size of its log, including
// those that it does not read into the cache. Otherwise a member that restarts often would take no snapshot.
func TestRestartKeepsSizeOfLog(t *testing.T) {
	t.Parallel()
	onlySimulated(t, func(t *testing.T, _ *simulation) {
		g := startGroup(t, 1, func(*Config) {})
		for range 40 {
			mustSet(t, g.nodes[1], "k", strings.Repeat("x", 500_000))
		}
		before := g.nodes[1].Status().LogBytes

		g.stop(1)
		g.start(1)
		g.awaitReady()
		if after := g.nodes[1].Status().LogBytes; after < 40*500_000 || after > before {
			t.Errorf("the log has %d bytes after a restart, and had %d before", after, before)
		}
	})
}

// TestSnapshotsAreStaggered checks that the members take their snapshots at different log entries, and never later than
// the configured limit.
func TestSnapshotsAreStaggered(t *testing.T) {
	t.Parallel()
	onlySimulated(t, func(t *testing.T, s *simulation) {
		const limit = 100
		g := startGroup(t, 3, func(c *Config) { c.SnapshotEntries = limit })
		for g.nodes[1].writer.Applied() <= limit {
			mustSet(t, g.nodes[1], "k", "v")
			s.pass(2 * watchInterval)
		}
		s.pass(time.Second)

		at := func(id uint64) uint64 { return g.nodes[id].raft.SnapshotIndex() }
		if at(3) < limit*8/10 || at(2) < at(3)+3 || at(1) < at(2)+3 {
			t.Errorf("the members have taken their snapshots at %d, %d and %d", at(1), at(2), at(3))
		}
	})
}
