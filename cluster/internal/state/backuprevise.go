package state

import (
	"bufio"
	"bytes"
	"encoding/binary"
	"io"
	"math"
	"os"

	"github.com/raftproxy/raftproxy/cluster/internal/command"
)

// ReviseBackup calls revise with the keys of SpaceBytes and SpaceRecords of the backup in f, and stores the values that
// it has replaced. It ignores new and deleted keys. It returns the new usage of SpaceBytes. After an error, the backup
// may be damaged.
func ReviseBackup(f *os.File, revise func(kv, records map[string][]byte)) (usage int64, err error) {
	in, head, err := newSnapshotReader(io.NewSectionReader(f, 0, math.MaxInt64))
	for left := head.count; left > 0 && err == nil; left-- {
		_, err = in.next()
	}
	if err != nil {
		return 0, err
	}

	// The keys to revise are stored after the table's records, so only the end of the file changes.
	tail := int64(in.size)
	sum := *in.sum
	if _, err := in.next(); err != io.EOF {
		return 0, err
	}

	all := in.group.spaces
	if all == nil {
		return 0, nil // the backup has no feature version
	}

	kv := all.values(command.SpaceBytes)
	records := all.values(command.SpaceRecords)
	revise(kv, records)
	if all.replaceValues(command.SpaceBytes, kv)+all.replaceValues(command.SpaceRecords, records) == 0 {
		return all.keys[command.SpaceBytes].usage, nil
	}

	if err := f.Truncate(tail); err != nil {
		return 0, err
	}
	end := io.NewOffsetWriter(f, tail)
	out := &snapshotWriter{w: bufio.NewWriter(io.MultiWriter(end, &sum))}
	out.group(in.group, in.version)
	if err := out.flush(); err != nil {
		return 0, err
	}
	_, err = end.Write(binary.LittleEndian.AppendUint64(nil, sum.Sum64()))
	return all.keys[command.SpaceBytes].usage, err
}

// values returns the values in a key space, by key. The caller must not modify the returned byte slices.
func (s *spaces) values(space command.Space) map[string][]byte {
	all := map[string][]byte{}
	for r := range s.keys[space].records.Scan {
		all[string(r.key)] = r.value
	}
	return all
}

// replaceValues replaces the values of existing keys, and returns how many values have changed. The caller must have
// exclusive access to s.
func (s *spaces) replaceValues(space command.Space, values map[string][]byte) (changed int) {
	for r := range s.keys[space].records.Scan {
		if value, ok := values[string(r.key)]; ok && !bytes.Equal(value, r.value) {
			s.subtract(space, r)
			r.value = value
			s.add(space, r)
			changed++
		}
	}
	return changed
}
