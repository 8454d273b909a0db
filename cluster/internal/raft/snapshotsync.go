package raft

import (
	"time"

	"github.com/lni/vfs"
)

// A snapshot is synced in pieces while it is being written. If the whole snapshot were synced at the end, that one long
// sync would block the syncs of the Raft log and of other programs.
const (
	minPiece = 1 << 20
	maxPiece = 32 << 20

	// pieceTime determines how the piece size depends on the duration of recent syncs: the size grows by minPiece for each
	// multiple of pieceTime that a sync takes. So a disk with slow syncs is synced less often.
	pieceTime = 30 * time.Millisecond

	// largePiece is the size in bytes that a piece may exceed only if the last sync suggests that the disk can sync the
	// piece within maxSyncTime. Without this limit, each slow sync would make the next piece larger and its sync even
	// slower. A member that is receiving a snapshot would eventually look unresponsive to the leader.
	largePiece  = 8 << 20
	maxSyncTime = 4 * time.Second
)

// pieces decides when a snapshot file is synced. It outlives any single open descriptor of the file, because the
// library reopens the file for each chunk that it receives.
type pieces struct {
	hurry    func() bool // reports whether to skip a sync
	written  int         // bytes of the current piece
	lastSize int         // bytes of the piece that was synced last
	lastSync [2]time.Duration
}

// size returns the number of bytes at which the current piece is complete. It uses the faster of the last two syncs, so
// a single slow sync does not increase the size.
func (p *pieces) size() int {
	took := min(p.lastSync[0], p.lastSync[1])
	size := minPiece * int(min(1+took/pieceTime, maxPiece/minPiece))
	if size <= largePiece {
		return size
	}
	inTime := float64(p.lastSize) * maxSyncTime.Seconds() / p.lastSync[1].Seconds()
	return max(largePiece, int(min(float64(size), inTime)))
}

// piecewiseFile is a file whose Write method syncs the file after each complete piece. Write fails if that sync fails.
type piecewiseFile struct {
	vfs.File
	pieces *pieces
}

func (f piecewiseFile) Write(b []byte) (total int, err error) {
	p := f.pieces
	for total < len(b) && err == nil {
		var n int
		n, err = f.File.Write(b[total:min(len(b), total+p.size()-p.written)])
		total += n
		p.written += n
		if err == nil && p.written == p.size() {
			err = f.endPiece()
		}
	}
	return total, err
}

func (f piecewiseFile) endPiece() error {
	p := f.pieces
	size := p.written
	p.written = 0
	if p.hurry() {
		return nil
	}

	began := time.Now()
	err := f.Sync()
	p.lastSize = size
	p.lastSync = [2]time.Duration{p.lastSync[1], time.Since(began)}
	return err
}
