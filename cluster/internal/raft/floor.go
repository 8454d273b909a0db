package raft

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"sync"
	"time"

	"github.com/cespare/xxhash/v2"
)

// floor is a lower bound for the Raft log on this disk. It consists of an index and a term that the log had reached
// when it was synced. If at the next start the log has not reached that index and term, the log was damaged, truncated
// or restored from a copy. In that case the member has lost entries or votes that it has acknowledged, and must not
// start.
//
// The floor is stored in its own file, which is written periodically and always after a sync of the log. The file
// itself is not synced, so it may contain an outdated floor, but never a floor that the log has not reached. The file
// has two records that are written alternately, so that one of them survives a torn write.
type floor struct {
	f *os.File

	mu        sync.Mutex
	turn      uint64
	index     uint64
	term      uint64
	writtenAt time.Time // time of the last write
}

// floorInterval is the minimum time between two writes of the floor.
const floorInterval = 100 * time.Millisecond

const (
	floorMagic  = "RPFLOOR\x01"
	floorRecord = 8 + 4*8 // magic, turn, index, term, checksum
	floorSlot   = 4096
)

var errFloorDamaged = errors.New("both records are damaged")

// openFloor opens and reads the floor file. If the file does not exist, openFloor creates an empty one.
func openFloor(name string) (*floor, error) {
	f, err := os.OpenFile(name, os.O_RDWR|os.O_CREATE, 0o600)
	if err != nil {
		return nil, err
	}
	fl := &floor{f: f}
	if err := fl.read(); err != nil {
		f.Close()
		return nil, fmt.Errorf("%s: %w; if you are sure that the Raft log is complete, remove this file", name, err)
	}
	return fl, nil
}

// ReadFloor returns the floor in a directory. It does not change the directory.
func ReadFloor(dir string) (index, term uint64, err error) {
	name := filepath.Join(dir, floorFile)
	f, err := os.Open(name)
	if err != nil {
		return 0, 0, err
	}
	defer f.Close()

	fl := &floor{f: f}
	if err := fl.read(); err != nil {
		return 0, 0, fmt.Errorf("%s: %w", name, err)
	}
	return fl.index, fl.term, nil
}

func (fl *floor) read() error {
	valid := false
	written := false
	for slot := range int64(2) {
		var raw [floorRecord]byte
		n, err := fl.f.ReadAt(raw[:], slot*floorSlot)
		if err != nil && err != io.EOF {
			return err
		}

		if n < floorRecord || raw == [floorRecord]byte{} {
			continue
		}
		written = true
		turn, index, term, ok := decodeFloor(raw[:])
		if ok && turn >= fl.turn {
			valid = true
			fl.turn = turn
			fl.index = index
			fl.term = term
		}
	}

	if written && !valid {
		return errFloorDamaged
	}
	return nil
}

// raise raises the floor to an index and a term that the log has synced. It does nothing if less than interval has
// passed since the last write. Write errors are harmless, because the next write goes to the same record and leaves the
// other record intact.
func (fl *floor) raise(index, term uint64, interval time.Duration) {
	fl.mu.Lock()
	defer fl.mu.Unlock()
	now := time.Now()
	advanced := index > fl.index || term > fl.term
	if !advanced || now.Sub(fl.writtenAt) < interval {
		return
	}

	fl.writtenAt = now
	index = max(index, fl.index)
	term = max(term, fl.term)
	if _, err := fl.f.WriteAt(encodeFloor(fl.turn+1, index, term), int64((fl.turn+1)%2)*floorSlot); err == nil {
		fl.turn++
		fl.index = index
		fl.term = term
	}
}

func (fl *floor) close() error { return fl.f.Close() }

func encodeFloor(turn, index, term uint64) []byte {
	b := []byte(floorMagic)
	b = binary.LittleEndian.AppendUint64(b, turn)
	b = binary.LittleEndian.AppendUint64(b, index)
	b = binary.LittleEndian.AppendUint64(b, term)
	return binary.LittleEndian.AppendUint64(b, xxhash.Sum64(b))
}

func decodeFloor(b []byte) (turn, index, term uint64, ok bool) {
	if len(b) != floorRecord || string(b[:8]) != floorMagic {
		return 0, 0, 0, false
	}
	body := b[:floorRecord-8]
	if binary.LittleEndian.Uint64(b[floorRecord-8:]) != xxhash.Sum64(body) {
		return 0, 0, 0, false
	}
	return binary.LittleEndian.Uint64(b[8:]), binary.LittleEndian.Uint64(b[16:]), binary.LittleEndian.Uint64(b[24:]), true
}
