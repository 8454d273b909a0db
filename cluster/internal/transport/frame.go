package transport

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"slices"
)

// preamble is the first thing that the caller sends on a connection. After the preamble, both sides send frames in this
// format:
//
//	kind      1 byte
//	length    4 bytes, big endian, length of the payload
//	checksum  4 bytes, big endian, CRC-32C of the payload
//	payload
const preamble = "raftproxy\x00\x00\x01" // the last byte is the version

type frameKind byte

const (
	frameStatus   frameKind = 'G' // from the caller
	frameAnswer   frameKind = 'A' // answer to a status message
	frameMessages frameKind = 'M' // a batch of Raft messages, from the caller
	frameChunk    frameKind = 'S' // a part of a snapshot, from the caller
	frameNote     frameKind = 'N' // a note, from the caller
	// frameDelta is a status message or an answer that is encoded as its difference from the previous one. Once a process
	// has received a delta, it answers with deltas and sends receipts.
	frameDelta frameKind = 'D'
	// frameReceipt tells the caller that its data is arriving. It has no payload.
	frameReceipt frameKind = 'R'
)

const frameHeader = 1 + 4 + 4

// Maximum payload sizes. The Raft library adds messages to a batch until the batch reaches 64 MiB, and adds entries to
// a message until the message reaches 64 MiB. The last entry of that message can itself be 64 MiB long. A batch can
// therefore reach three times 64 MiB.
const (
	maxStatus   = 64 << 10
	maxMessages = 200 << 20
	maxChunk    = 4 << 20
)

func (k frameKind) limit() int {
	switch k {
	case frameStatus, frameAnswer:
		return maxStatus
	case frameDelta:
		return maxStatus + 2*binary.MaxVarintLen32
	case frameReceipt:
		return 0
	case frameMessages:
		return maxMessages
	case frameChunk:
		return maxChunk
	case frameNote:
		return MaxNote
	}
	return -1
}

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

var errFrameDamaged = errors.New("a frame has a wrong checksum")

// putHeader writes the header of a frame to the beginning of b. The payload must already be in b, after
// the space for the header.
func putHeader(b []byte, kind frameKind) {
	payload := b[frameHeader:]
	b[0] = byte(kind)
	binary.BigEndian.PutUint32(b[1:], uint32(len(payload)))
	binary.BigEndian.PutUint32(b[5:], crc32.Checksum(payload, castagnoli))
}

// trustedLength is the maximum amount of memory that is allocated for a payload before its data has arrived. For a
// longer payload, the buffer grows as the data arrives.
const trustedLength = 1 << 20

// readFrame reads a frame and returns an error if its kind is not one of kinds. The payload is stored in
// buf, or in a larger buffer if necessary. next is the buffer to pass to the next call.
func readFrame(r io.Reader, buf []byte, kinds ...frameKind) (kind frameKind, payload, next []byte, err error) {
	var head [frameHeader]byte
	if _, err := io.ReadFull(r, head[:]); err != nil {
		return 0, nil, buf, err
	}

	kind = frameKind(head[0])
	if !slices.Contains(kinds, kind) {
		return 0, nil, buf, fmt.Errorf("a frame of kind %q is not expected here", byte(kind))
	}
	length := binary.BigEndian.Uint32(head[1:])
	if limit := kind.limit(); uint64(length) > uint64(limit) {
		return 0, nil, buf, fmt.Errorf("a frame of kind %q claims %d bytes, %d are allowed", byte(kind), length, limit)
	}

	payload, err = readPayload(r, buf[:0], int(length))
	if err != nil {
		return 0, nil, payload, err
	}
	if crc32.Checksum(payload, castagnoli) != binary.BigEndian.Uint32(head[5:]) {
		return 0, nil, payload, errFrameDamaged
	}
	return kind, payload, payload, nil
}

// readPayload reads length bytes into buf.
func readPayload(r io.Reader, buf []byte, length int) ([]byte, error) {
	for len(buf) < length {
		if len(buf) == cap(buf) {
			larger := make([]byte, len(buf), min(length, max(trustedLength, 2*cap(buf))))
			copy(larger, buf)
			buf = larger
		}

		from := len(buf)
		buf = buf[:min(length, cap(buf))]
		if _, err := io.ReadFull(r, buf[from:]); err != nil {
			if err == io.EOF {
				err = io.ErrUnexpectedEOF
			}
			return buf[:0], err
		}
	}
	return buf, nil
}
