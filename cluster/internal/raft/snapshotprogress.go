package raft

import pb "github.com/lni/dragonboat/v4/raftpb"

// IncomingSnapshot describes a snapshot that a member is receiving.
type IncomingSnapshot struct {
	Index    uint64 `json:"index"`    // last log entry that it contains
	Received uint64 `json:"received"` // in bytes
	Size     uint64 `json:"size"`     // in bytes
}

// IncomingSnapshot returns the progress of the last transfer of a snapshot to this member. It returns nil if there was
// none, or if the log has reached the snapshot's index. The caller must not modify the result.
func (r *Replica) IncomingSnapshot() *IncomingSnapshot {
	s := r.incoming.Load()
	if log, _ := r.LogState(); s == nil || log.Last.Index >= s.Index {
		return nil
	}
	return s
}

// noteChunk updates the progress of an incoming snapshot after the library has accepted a chunk. It relies on the fact
// that chunks arrive in order, and that all chunks except the last have the same size.
func (r *Replica) noteChunk(c *pb.Chunk) {
	received := (c.ChunkId + 1) * uint64(len(c.Data))
	if c.IsLastChunk() {
		received = c.FileSize
	}
	r.incoming.Store(&IncomingSnapshot{Index: c.Index, Received: received, Size: c.FileSize})
}
