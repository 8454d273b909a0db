package raft

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"io/fs"
	"os"

	"github.com/lni/dragonboat/v4/config"
	pb "github.com/lni/dragonboat/v4/raftpb"
)

// The library's snapshot files consist of a 1024-byte header, the content, and a 16-byte tail. The content is split
// into blocks of 2 MiB, and each block is followed by its CRC-32.
const (
	fileHeader  = 1024
	fileBlock   = 2 << 20
	fileTail    = 16
	fileVersion = 2
)

// checkSnapshotFile verifies the checksums of a snapshot file and returns its size. The check must happen before the
// library reads the file, because the library terminates the process if it finds a wrong checksum.
func checkSnapshotFile(files config.IFS, name string) (size uint64, err error) {
	f, err := files.Open(name)
	if err != nil {
		return 0, err
	}
	defer f.Close()

	content, err := readSnapshotFile(f)
	if err != nil {
		return 0, err
	}
	if _, err := io.Copy(io.Discard, content); err != nil {
		return 0, fmt.Errorf("%s: %w", name, err)
	}
	return content.size, nil
}

// ReadSnapshot calls read with the content of a snapshot file, as StateMachine.SaveSnapshot has written it.
func ReadSnapshot(name string, read func(io.Reader) error) error {
	f, err := os.Open(name)
	if err != nil {
		return err
	}
	defer f.Close()
	return readSnapshot(f, read)
}

func readSnapshot(f fs.File, read func(io.Reader) error) error {
	content, err := readSnapshotFile(f)
	if err != nil {
		return err
	}

	var sessions [16]byte // client sessions of the library, which are not used
	if _, err := io.ReadFull(content, sessions[:]); err != nil || binary.LittleEndian.Uint64(sessions[8:]) != 0 {
		return errors.Join(errors.New("the beginning of the content is damaged"), err)
	}
	return read(content)
}

// snapshotContent reads the content of a snapshot file. It verifies each block's checksum, and returns the data without
// the checksums.
type snapshotContent struct {
	r     io.Reader
	size  uint64 // size of the file
	left  int64
	block []byte
	rest  []byte // part of the block that was not read yet
}

// readSnapshotFile verifies the header of a snapshot file, and returns a reader for its content.
func readSnapshotFile(f fs.File) (*snapshotContent, error) {
	info, err := f.Stat()
	if err != nil {
		return nil, err
	}

	// The library's parser may panic if the header is damaged.
	if err := NoPanic(func() error { return checkSnapshotHeader(f) }); err != nil {
		return nil, fmt.Errorf("%s: %w", info.Name(), err)
	}

	left := info.Size() - fileHeader - fileTail
	if left < 0 {
		return nil, fmt.Errorf("%s has only %d bytes", info.Name(), info.Size())
	}
	return &snapshotContent{
		r:     f,
		size:  uint64(info.Size()),
		left:  left,
		block: make([]byte, min(left, fileBlock+crc32.Size)),
	}, nil
}

func (c *snapshotContent) Read(p []byte) (int, error) {
	if len(c.rest) == 0 {
		if c.left == 0 {
			return 0, io.EOF
		}
		b := c.block[:min(c.left, int64(len(c.block)))]
		if _, err := io.ReadFull(c.r, b); err != nil {
			return 0, err
		}
		end := len(b) - crc32.Size
		if end <= 0 || binary.BigEndian.Uint32(b[end:]) != crc32.ChecksumIEEE(b[:end]) {
			return 0, errors.New("a block has a wrong checksum")
		}
		c.left -= int64(len(b))
		c.rest = b[:end]
	}

	n := copy(p, c.rest)
	c.rest = c.rest[n:]
	return n, nil
}

func checkSnapshotHeader(r io.Reader) error {
	raw := make([]byte, fileHeader)
	if _, err := io.ReadFull(r, raw); err != nil {
		return err
	}

	size := binary.LittleEndian.Uint64(raw)
	if size > fileHeader-8 {
		return fmt.Errorf("the header has %d bytes", size)
	}

	var h pb.SnapshotHeader
	if err := h.Unmarshal(raw[8 : 8+size]); err != nil {
		return err
	}
	if h.Version != fileVersion || h.ChecksumType != pb.CRC32IEEE {
		return fmt.Errorf("the header has version %d and checksums of type %d", h.Version, h.ChecksumType)
	}

	sum := h.HeaderChecksum
	h.HeaderChecksum = nil
	bare, err := h.Marshal()
	if err != nil {
		return err
	}
	if !bytes.Equal(sum, binary.BigEndian.AppendUint32(nil, crc32.ChecksumIEEE(bare))) {
		return fmt.Errorf("the header has a wrong checksum")
	}
	return nil
}
