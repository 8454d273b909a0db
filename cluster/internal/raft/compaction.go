package raft

import (
	"context"
	"errors"
	"math"
	"sync"
	"time"

	"github.com/lni/dragonboat/v4"

	"github.com/raftproxy/raftproxy/cluster/internal/raftlog"
)

// This file decides which entries stay in the log although a snapshot already covers them. These entries are called the
// tail.

// TailLimits bound the entries that stay in the log although a snapshot contains them.
type TailLimits struct {
	Data   int64 // their size in bytes; a member that is catching up from a snapshot may need more
	Disk   int64 // their disk space in bytes
	Memory int64 // the size of their index in bytes
}

// holdPatience is how long log entries are kept for a member that shows no progress, meaning that it is neither
// receiving a snapshot nor acknowledging entries. Such a member may still be loading the snapshot that it has received.
const holdPatience = time.Minute

// snapshotPatience is the timeout for a snapshot request. If the request times out, the library still finishes the
// snapshot and then deletes log entries, but holdLog no longer knows about the request and cannot protect those
// entries. So the timeout must exceed the time that it takes to save a large table on a slow disk.
const snapshotPatience = time.Hour

// hold prevents the deletion of the log entries that follow a snapshot, while a member is catching up from that
// snapshot.
type hold struct {
	index  uint64    // last entry in the snapshot
	sentAt time.Time // end of the transfer; zero while it runs
}

// compaction coordinates the saving of new snapshots with the transfer of earlier snapshots to other members.
type compaction struct {
	mu     sync.Mutex
	holds  map[ID]*hold
	saving chan struct{} // closed when the requested snapshot is saved or has failed; nil if there is no request
	upTo   uint64        // last entry that this request deletes
}

// SnapshotAndWait requests a snapshot, and reports whether it was saved. It fails if another snapshot is in progress,
// or if there are no new entries. If ctx ends first, the request continues. The log before the snapshot is deleted,
// except for a tail for members that are behind. Unless keepTail is set, the tail is deleted too. The library deletes
// the entries after its next call of the log.
func (r *Replica) SnapshotAndWait(ctx context.Context, keepTail bool) bool {
	select {
	case saved := <-r.requestSnapshot(keepTail):
		return saved
	case <-ctx.Done():
		return false
	}
}

// requestSnapshot asks the library to save a snapshot. The returned channel reports whether the snapshot was saved.
func (r *Replica) requestSnapshot(keepTail bool) <-chan bool {
	saved := make(chan bool, 1)
	c := &r.compaction
	err := r.call(func(host *dragonboat.NodeHost) error {
		c.mu.Lock()
		defer c.mu.Unlock()
		if c.saving != nil {
			return dragonboat.ErrSystemBusy
		}

		option := dragonboat.SnapshotOption{OverrideCompactionOverhead: true}
		c.upTo = math.MaxUint64
		if keepTail {
			c.upTo = r.compactionIndex()
			option.CompactionIndex = c.upTo
		}
		if c.upTo == 0 { // the library treats this index as unset, and would delete all entries
			option.CompactionOverhead = math.MaxUint64
		}

		rs, err := host.RequestSnapshot(shardID, option, snapshotPatience)
		if err != nil {
			return err
		}
		c.saving = make(chan struct{})
		go func() { // the library allows no other request before this one is released
			result := <-rs.ResultC()
			rs.Release()

			c.mu.Lock()
			defer c.mu.Unlock()
			close(c.saving)
			c.saving = nil
			saved <- result.Completed()
		}()
		return nil
	})
	if err != nil {
		saved <- false
	}
	return saved
}

// compactionIndex returns the index up to which the log is deleted after the next snapshot. It also releases the holds
// that no longer apply. The caller must hold compaction.mu.
func (r *Replica) compactionIndex() uint64 {
	log := r.log.Load()
	limits := TailLimits{Data: cacheBytes, Disk: math.MaxInt64, Memory: math.MaxInt64}
	if r.cfg.TailLimits != nil {
		limits = r.cfg.TailLimits()
	}
	applied := max(1, log.applied.Load())
	byCount := applied - min(applied, r.cfg.CompactionOverhead)
	bySize := log.TailStart(applied, raftlog.Usage(limits))
	usual := max(byCount, bySize)

	// When the transfer of a snapshot begins, the snapshot is already behind the log by up to one snapshot interval. The
	// receiving member has to catch up with this backlog afterwards. If the member's link is faster than the write rate,
	// the backlog grows by less than the size of the snapshot during the transfer. So a member whose backlog is much
	// larger than these two amounts together will never catch up.
	_, size := r.SnapshotFile()
	const maxData = math.MaxInt64 / 8 // prevents an overflow
	limits.Data = 4*min(limits.Data, maxData) + 2*int64(size)
	lowest := log.TailStart(applied, raftlog.Usage(limits))

	upTo := min(usual, applied-1) // the library ignores an index that is not below the snapshot's
	for id, h := range r.compaction.holds {
		f := r.followers.get(id, r.Leader().Term)
		has := max(h.index, f.acked)
		sending := h.sentAt.IsZero()

		caughtUp := !sending && f.acked >= max(h.index, usual)
		silent := !sending && time.Since(h.sentAt) > holdPatience && time.Since(f.progressAt) > holdPatience
		tooFarBehind := has < lowest
		if caughtUp || silent || tooFarBehind {
			delete(r.compaction.holds, id)
			continue
		}
		upTo = min(upTo, has)
	}
	return upTo
}

// holdLog keeps the entries that follow the newest snapshot in the log, on behalf of a member that is about to receive
// that snapshot. The caller must call sent when the transfer has ended, even if there was an error.
//
// A snapshot request cannot be changed once the library has it. If a pending request is going to delete those entries,
// holdLog waits until the requested snapshot is saved, and returns an error. The library then sends the new snapshot
// instead.
func (r *Replica) holdLog(ctx context.Context, id ID) (sent func(), err error) {
	h := &hold{index: r.SnapshotIndex()}

	c := &r.compaction
	c.mu.Lock()
	if c.holds == nil {
		c.holds = make(map[ID]*hold)
	}
	c.holds[id] = h
	saving := c.saving
	outdated := saving != nil && c.upTo > h.index
	c.mu.Unlock()

	if outdated {
		err = errors.New("a newer snapshot was being saved")
		select {
		case <-saving:
		case <-ctx.Done():
		}
	}

	sent = func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		h.sentAt = time.Now()
	}
	return sent, err
}

// SnapshotIndex returns the last entry in the newest snapshot, or 0 if there is none. The log must be open.
func (r *Replica) SnapshotIndex() uint64 {
	newest, _ := r.log.Load().Log.GetSnapshot(shardID, uint64(r.cfg.ID)) // it cannot fail
	return newest.Index
}
