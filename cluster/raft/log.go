package raft

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/lni/dragonboat/v4/config"
	"github.com/lni/dragonboat/v4/raftio"
	pb "github.com/lni/dragonboat/v4/raftpb"
	"github.com/lni/vfs"
	"golang.org/x/sys/unix"

	"github.com/raftproxy/raftproxy/cluster/internal/raftlog"
	"github.com/raftproxy/raftproxy/internal/sys/durable"
)

// logStore is the Raft log of this member. It extends the log of package raftlog:
//
//   - When it is opened, it checks that the log has everything that the member had stored: see check.
//   - While the disk is full or fails, writes block.
//   - The first write returns only after the data directory is marked as started. So other members cannot learn of that
//     write before.
//   - The newest entries are cached in memory: see entryCache.
type logStore struct {
	*raftlog.Log
	cfg   *Config
	dir   string // directory in which the library expects the log and the snapshots
	files *snapshotDir
	floor *floor
	// recovering is set by Recover: all entries count as committed, and nothing is written.
	recovering bool
	// syncing is called before an update is written and synced.
	syncing func(*pb.Update)
	// synced is called afterwards.
	synced func()

	cache         entryCache
	last          atomic.Pointer[LastEntry]
	term          atomic.Uint64 // stored term
	times         logTimes
	latency       latency
	stepped       atomic.Int64          // time of the library's last call of SaveRaftState, in Unix nanoseconds
	failing       atomic.Pointer[error] // last error of the current write, nil if it has not failed
	closed        sync.Once
	sinceSnapshot atomic.Int64  // size of the entries after the newest snapshot, in bytes
	committed     atomic.Uint64 // last known commit index
	applied       atomic.Uint64 // last applied index
}

// LogState describes the log of this member.
type LogState struct {
	Term          uint64 // stored term
	Last          LastEntry
	Committed     uint64 // last commit index that this member knows
	Applied       uint64
	SinceSnapshot int64         // size of the entries after the newest snapshot, in bytes
	Latency       time.Duration // average duration of a write, including its sync
	LastLatency   time.Duration // duration of the last write
}

// LogState returns the state of the log. It returns false before OpenLog.
func (r *Replica) LogState() (LogState, bool) {
	s := r.log.Load()
	if s == nil {
		return LogState{}, false
	}
	return LogState{
		Term:          s.term.Load(),
		Last:          *s.last.Load(),
		Committed:     s.committed.Load(),
		Applied:       s.applied.Load(),
		SinceSnapshot: s.sinceSnapshot.Load(),
		Latency:       s.latency.mean(),
		LastLatency:   time.Duration(s.latency.last.Load()),
	}, true
}

// DiskFault returns an error while the log cannot be written, or while a write takes longer than
// timeout.
func (r *Replica) DiskFault(timeout time.Duration) error {
	s := r.log.Load()
	if s == nil {
		return nil
	}
	if err := s.failing.Load(); err != nil {
		return fmt.Errorf("cannot write the raftable log to disk, retrying every second: %w", *err)
	}
	if s.latency.pending() > timeout {
		return fmt.Errorf("the disk that holds the raftable log has not responded for %v", timeout)
	}
	return nil
}

// Recover makes all entries of the log count as committed after Start. The Replica then writes nothing.
func (r *Replica) Recover() { r.log.Load().recovering = true }

// SnapshotFile returns the path and the size in bytes of the newest snapshot, or "" and 0 if there is none.
func (r *Replica) SnapshotFile() (path string, size uint64) {
	newest, err := r.log.Load().GetSnapshot(shardID, uint64(r.cfg.ID))
	if err != nil {
		return "", 0
	}
	return newest.Filepath, newest.FileSize
}

const (
	logDir    = "log" // directory of the log in logStore.dir
	floorFile = "floor"
)

// openLog opens the log of a member. That happens before the Raft node starts, since other members may ask
// for the position of the log. openLog fails if the log lacks something that the member had stored.
func openLog(host config.NodeHostConfig, cfg *Config) (_ *logStore, err error) {
	if err := renameHostDir(cfg.Dir); err != nil {
		return nil, err
	}
	if err := host.Prepare(); err != nil {
		return nil, err
	}
	name, err := os.Hostname()
	if err != nil {
		return nil, err
	}

	files := vfs.Default
	if change := cfg.Test.Files; change != nil {
		files = change(files)
	}
	s := &logStore{
		// The library derives the same path.
		dir: filepath.Join(host.NodeHostDir, name, fmt.Sprintf("%020d", host.DeploymentID)),
		cfg: cfg, syncing: func(*pb.Update) {}, synced: func() {},
	}
	s.files = newSnapshotDir(files, host.NodeHostDir, func(err error) {
		cfg.Logger.Error().Err(err).Msg("cannot save a snapshot")
	})
	if v, ok := cfg.StateMachine.(Verifier); ok {
		s.files.verify = v.VerifySnapshot
	}
	s.last.Store(&LastEntry{})

	s.floor, err = openFloor(filepath.Join(cfg.Dir, floorFile))
	if err != nil {
		return nil, err
	}
	defer func() {
		if err != nil {
			s.floor.close()
		}
	}()

	if err := s.convertTan(host); err != nil {
		return nil, err
	}
	own := filepath.Join(s.dir, logDir)
	if _, err := os.Stat(own); errors.Is(err, fs.ErrNotExist) && cfg.Directory.Started() {
		return nil, s.missing()
	}
	if err := errors.Join(cfg.Directory.UseFormat(), durable.MkdirAll(host.NodeHostDir, own)); err != nil {
		return nil, err
	}

	_, err = raftlog.Open(raftlog.Dir(own), s.retry, func(log *raftlog.Log) error {
		s.Log = log
		log.FileLimit = cfg.FileLimit
		return s.check()
	})
	if err != nil {
		return nil, s.openError(err)
	}
	return s, nil
}

// renameHostDir renames the directory of the log to the name of this host. The library names it after the host and
// rejects any other name, but a container gets a new host name whenever it is recreated. The name is not needed to
// identify the member, since the data directory contains its identity.
func renameHostDir(root string) error {
	host, err := os.Hostname()
	if err != nil {
		return err
	}
	if err := durable.MkdirAll(filepath.Dir(filepath.Dir(root)), root); err != nil {
		return err
	}

	// The library recreates these files. It would reject one that a power failure has truncated.
	for _, name := range []string{"dragonboat.ds", "NODEHOST.ID"} {
		if err := os.Remove(filepath.Join(root, name)); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}

	entries, err := os.ReadDir(root)
	if err != nil {
		return err
	}
	var hosts []string
	for _, e := range entries {
		if e.IsDir() {
			hosts = append(hosts, e.Name())
		}
	}

	switch {
	case len(hosts) == 0: // the first start
		return nil
	case len(hosts) == 1 && hosts[0] == host:
		return nil
	case len(hosts) > 1:
		return fmt.Errorf("%s has directories for several host names %q; "+
			"keep the directory in use, and move the others elsewhere", root, hosts)
	}

	if err := os.Rename(filepath.Join(root, hosts[0]), filepath.Join(root, host)); err != nil {
		return err
	}
	return durable.SyncDir(root)
}

// logFactory passes the open log to the library.
type logFactory struct{ log *logStore }

// Name implements config.LogDBFactory.
func (f logFactory) Name() string { return raftlog.Name }

// Create implements config.LogDBFactory.
func (f logFactory) Create(_ config.NodeHostConfig, _ config.LogDBCallback, dirs, _ []string) (raftio.ILogDB, error) {
	if len(dirs) != 1 || dirs[0] != f.log.dir {
		return nil, fmt.Errorf("the Raft library expects the log in %q, but it is in %s", dirs, f.log.dir)
	}
	return f.log, nil
}

// LogError reports that the log is damaged or incomplete, so that the member must not start with it.
type LogError struct {
	problem string
	copied  bool
}

func (e *LogError) Error() string {
	remedy := "If the files were moved, move them back."
	if e.copied {
		remedy = "This directory is a copy: if it was made while the member was running, " +
			"stop the member and make another copy."
	}
	return e.problem + "; the log lacks writes or votes that this member has acknowledged, so the member cannot start. " +
		remedy + " If the missing data is lost, empty the data directory, start the member, " +
		"and run raftproxy members replace on another member"
}

func (s *logStore) logError(format string, args ...any) error {
	return &LogError{problem: fmt.Sprintf(format, args...), copied: s.cfg.Directory.Copied()}
}

func (s *logStore) missing() error {
	return s.logError("this member has run before, but its Raft log in %s is missing or empty", s.dir)
}

// check returns an error if the log lacks something that the member had stored. The log must exist, it must
// reach the floor, and its newest snapshot must be complete. check also initializes the fields that
// describe the log, and the cache.
func (s *logStore) check() error {
	ss, err := s.GetSnapshot(shardID, 0)
	if err != nil {
		return err
	}
	rs, err := s.ReadRaftState(shardID, 0, ss.Index)
	switch {
	case errors.Is(err, raftio.ErrNoSavedLog):
		if s.cfg.Directory.Started() {
			return s.missing()
		}
		return nil
	case err != nil:
		return err
	}

	last := max(ss.Index, ss.Index+rs.EntryCount)
	wantIndex := max(s.floor.index, rs.State.Commit)
	wantTerm := max(s.floor.term, rs.State.Term)
	if last < wantIndex || rs.State.Term < wantTerm { // for example, the newest file of the log was deleted
		return s.logError("the Raft log in %s ends at index %d and term %d, but had reached index %d and term %d",
			s.dir, last, rs.State.Term, wantIndex, wantTerm)
	}
	if err := s.checkSnapshot(ss); err != nil {
		return err
	}

	s.last.Store(&LastEntry{Term: ss.Term, Index: ss.Index})
	s.term.Store(rs.State.Term)
	s.committed.Store(rs.State.Commit)
	return s.readAll(ss.Index+1, last)
}

// checkSnapshot returns a LogError if the file of a snapshot is missing or damaged, and another error if the system
// cannot read it.
func (s *logStore) checkSnapshot(ss pb.Snapshot) error {
	if pb.IsEmptySnapshot(ss) {
		return nil
	}

	size, err := s.files.check(ss.Filepath)
	if err == nil && size != ss.FileSize {
		err = fmt.Errorf("%s has %d bytes, expected %d", ss.Filepath, size, ss.FileSize)
	}
	if err == nil {
		return nil
	}

	var errno unix.Errno
	if errors.As(err, &errno) && errno != unix.ENOENT { // after EACCES, for example, the data may be intact
		return fmt.Errorf("the newest snapshot cannot be read: %w", err)
	}
	return s.logError("the newest snapshot is damaged: %v", err)
}

// openError returns a LogError if the log is damaged, and another error if the system cannot read it.
func (s *logStore) openError(err error) error {
	var lacking *LogError // from check
	if errors.As(err, &lacking) {
		return err
	}
	if errors.Is(err, raftlog.ErrDamaged) {
		return s.logError("the Raft log in %s cannot be used: %v", s.dir, err)
	}
	return fmt.Errorf("the Raft log in %s cannot be opened: %w", s.dir, err)
}

// readAll reads the entries from first to last.
func (s *logStore) readAll(first, last uint64) error {
	const chunk = 16 << 20
	for first <= last {
		entries, _, err := s.Log.IterateEntries(nil, 0, shardID, 0, first, last+1, chunk)
		if err != nil {
			return err
		}
		s.saved(entries)
		first += uint64(len(entries))
	}
	return nil
}

// SaveRaftState writes and syncs updates. It blocks while the disk is full or fails.
func (s *logStore) SaveRaftState(updates []pb.Update, worker uint64) error {
	defer s.latency.begin()()
	s.stepped.Store(time.Now().UnixNano())
	for i := range updates {
		s.applied.Store(updates[i].LastApplied)
	}
	if s.recovering {
		return nil
	}

	mustSync := s.Changes(updates)
	if mustSync {
		s.cfg.AwaitSpace()
		if sendsEntries(updates) {
			runtime.Gosched()
		}
		for i := range updates {
			s.syncing(&updates[i])
		}
	}

	began := time.Now()
	for i := range updates {
		if entries := updates[i].EntriesToSave; len(entries) > 0 {
			s.times.add(entries[len(entries)-1], began)
		}
	}
	if hook := s.cfg.Test.Sync; mustSync && hook != nil {
		hook()
	}
	if err := s.Log.SaveRaftState(updates, worker); err != nil {
		return err
	}

	if mustSync {
		took := time.Since(began)
		s.latency.record(took)
		s.cfg.Synced(took)
		s.synced()
		if err := s.retryUntilDone(s.cfg.Directory.MarkStarted); err != nil {
			return err
		}
		s.writeSucceeded()
	}

	for i := range updates {
		s.savedUpdate(&updates[i])
	}
	s.floor.raise(s.committed.Load(), s.term.Load(), floorInterval)
	return nil
}

// savedUpdate records an update that the log has accepted.
func (s *logStore) savedUpdate(u *pb.Update) {
	if !pb.IsEmptySnapshot(u.Snapshot) { // it is from the leader, and replaces all entries
		s.cache.clear()
		s.last.Store(&LastEntry{Term: u.Snapshot.Term, Index: u.Snapshot.Index})
	}
	s.saved(u.EntriesToSave)
	if !pb.IsEmptyState(u.State) {
		s.term.Store(u.State.Term)
		s.committed.Store(u.State.Commit)
	}
}

// sendsEntries reports whether entries are being sent to other members. The goroutines that send them may still wait
// for a processor. SaveRaftState then calls runtime.Gosched to let them run, since a write to disk would occupy its
// processor.
func sendsEntries(updates []pb.Update) bool {
	for i := range updates {
		if slices.ContainsFunc(updates[i].Messages, func(m pb.Message) bool { return m.Type == pb.Replicate }) {
			return true
		}
	}
	return false
}

// saved records entries that were written to disk.
func (s *logStore) saved(entries []pb.Entry) {
	if len(entries) == 0 {
		return
	}
	s.sinceSnapshot.Add(diskSpace(entries))
	last := &entries[len(entries)-1]
	s.last.Store(&LastEntry{Term: last.Term, Index: last.Index})
	s.cache.add(entries)
}

// retry waits after a failed write and reports whether to write again. It returns false only when the node
// closes, since entries must not be acknowledged before they are written.
func (s *logStore) retry(err error) bool {
	if s.failing.Swap(&err) == nil {
		s.cfg.Logger.Error().Err(err).
			Msg("cannot write to the disk: this node acknowledges no writes, and retries every second")
	}
	select {
	case <-time.After(retryPause):
		return true
	case <-s.cfg.Closing:
		return false
	}
}

// retryPause is the time between two attempts to write.
const retryPause = time.Second

// retryUntilDone repeats a disk operation until it succeeds or the node closes.
func (s *logStore) retryUntilDone(do func() error) error {
	for {
		if err := do(); err == nil || !s.retry(err) {
			return err
		}
	}
}

// writeSucceeded is called after a successful write.
func (s *logStore) writeSucceeded() {
	if s.failing.Swap(nil) != nil {
		s.cfg.Logger.Info().Msg("the disk is writable again")
	}
}

// IterateEntries appends the entries with low <= index < high to entries. It stops after the entry with which their
// total size exceeds maxSize, so it returns at least one entry. maxSize 0 means no limit.
func (s *logStore) IterateEntries(
	entries []pb.Entry, size, shard, replica, low, high, maxSize uint64,
) ([]pb.Entry, uint64, error) {
	if more, size, ok := s.cache.read(entries, size, low, high, maxSize); ok {
		return more, size, nil
	}
	if maxSize == 0 {
		return s.Log.IterateEntries(entries, size, shard, replica, low, high, 0)
	}

	// A member that has fallen behind gets old entries in small portions, since commits and heartbeats wait while the
	// entries are read.
	portion := min(maxSize, oldPortion)
	end := min(high, s.IndexAfterRecords(low, oldRecords))
	more, size, err := s.Log.IterateEntries(entries, size, shard, replica, low, end, portion)
	stoppedEarly := size > portion || (end < high && len(more) > len(entries))
	if err == nil && stoppedEarly {
		size = max(size, maxSize+1) // tells the library that there are more entries
	}
	return more, size, err
}

// SaveSnapshots writes and syncs the metadata of snapshots. It does not wait for disk space, since the log can be
// shortened only after a snapshot.
func (s *logStore) SaveSnapshots(updates []pb.Update) error {
	if err := s.Log.SaveSnapshots(updates); err != nil {
		return err
	}
	s.writeSucceeded()
	s.sinceSnapshot.Store(0)
	return nil
}

// ReadRaftState returns the last stored state.
func (s *logStore) ReadRaftState(shard, replica, lastIndex uint64) (raftio.RaftState, error) {
	rs, err := s.Log.ReadRaftState(shard, replica, lastIndex)
	if err == nil && s.recovering {
		rs.State.Commit = s.last.Load().Index
	}
	return rs, err
}

// GetSnapshot returns the newest snapshot with its current path. The stored path is absolute and contains
// the host name at the time of the snapshot.
func (s *logStore) GetSnapshot(shard, replica uint64) (pb.Snapshot, error) {
	ss, err := s.Log.GetSnapshot(shard, replica)
	if err == nil && ss.Filepath != "" {
		ss.Filepath = filepath.Join(s.dir, lastElements(ss.Filepath, snapshotDepth))
	}
	return ss, err
}

// snapshotDepth is the number of path elements of a snapshot file below dir: partition, replica, snapshot
// and file.
const snapshotDepth = 4

func lastElements(path string, n int) string {
	parts := strings.Split(filepath.ToSlash(path), "/")
	return filepath.Join(parts[max(0, len(parts)-n):]...)
}

// Close writes the floor a last time and closes the log. The library may call it too.
func (s *logStore) Close() (err error) {
	s.closed.Do(func() {
		if !s.recovering {
			s.floor.raise(s.committed.Load(), s.term.Load(), 0)
		}
		err = errors.Join(s.Log.Close(), s.floor.close())
	})
	return err
}
