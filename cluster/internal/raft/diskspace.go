package raft

import (
	pb "github.com/lni/dragonboat/v4/raftpb"

	"github.com/raftproxy/raftproxy/cluster/internal/raftlog"
)

// hasSpace reports whether there is enough disk space to append the entries of a message from another member to the
// log. If there is not, the message is dropped. Otherwise the log write would block until space becomes available, and
// the library cannot take a snapshot while a write is blocked.
func (r *Replica) hasSpace(m *pb.Message) bool {
	forLog := m.Type == pb.Replicate || m.Type == pb.Propose
	if !forLog || len(m.Entries) == 0 || r.cfg.HasSpace == nil {
		return true
	}
	return r.cfg.HasSpace(uint64(diskSpace(m.Entries)))
}

// diskSpace returns the number of bytes that entries occupy in the log if they are written together.
func diskSpace(entries []pb.Entry) int64 {
	size := 0
	for i := range entries {
		size += entries[i].SizeUpperLimit()
	}
	return raftlog.SpaceFor(size)
}

// OldLogBytes returns the size of the log's files that a snapshot can make unnecessary. The log must be open.
func (r *Replica) OldLogBytes() uint64 { return uint64(r.log.Load().OldBytes()) }

// UnfinishedSnapshotBytes returns the disk space that a snapshot in progress has already taken.
func (r *Replica) UnfinishedSnapshotBytes() uint64 {
	if s := r.log.Load(); s != nil {
		return s.files.unfinished.Load()
	}
	return 0
}

// RemoveSpareFile removes the file that the log has prepared for future entries, if it is large. The log must be open.
func (r *Replica) RemoveSpareFile() { r.log.Load().RemoveSpare() }

// EndLargeFile makes the next write begin a new file if the current one is large, and reports whether it is. A snapshot
// can then free that file. The log must be open.
func (r *Replica) EndLargeFile() bool { return r.log.Load().EndLargeFile() }

// RemovePartialSnapshots frees the space of incomplete transfers to this member, which the library would keep for 15
// minutes. A transfer that is still running fails. The log must be open.
func (r *Replica) RemovePartialSnapshots() { r.log.Load().files.removeReceived() }
