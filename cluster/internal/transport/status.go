package transport

import (
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"time"
)

// StatusMessage is the handshake and the heartbeat between processes. A process sends it when a connection opens, to
// identify itself, and then every second, as a heartbeat with its current state. The other side answers with its own.
type StatusMessage struct {
	Number uint64 // member number; certificates are issued for numbers
	ID     uint64 // ID of the data directory, also the member's ID in Raft
	Text   []byte // data of the Host
	// Asked is when this process sent the message that this one answers, or zero. It is not transmitted.
	Asked time.Time
}

// appendStatus appends the payload of a status message or its answer.
func appendStatus(dst []byte, m StatusMessage) []byte {
	dst = binary.BigEndian.AppendUint64(dst, m.Number)
	dst = binary.BigEndian.AppendUint64(dst, m.ID)
	return append(dst, m.Text...)
}

// decodeStatus decodes the payload of a status message or its answer. The result does not refer to b.
func decodeStatus(b []byte) (StatusMessage, error) {
	if len(b) < 16 {
		return StatusMessage{}, fmt.Errorf("cannot decode a member's status message: it has only %d bytes", len(b))
	}
	return StatusMessage{
		Number: binary.BigEndian.Uint64(b),
		ID:     binary.BigEndian.Uint64(b[8:]),
		Text:   append([]byte(nil), b[16:]...),
	}, nil
}

// statusCodec encodes or decodes the status messages that travel in one direction of a connection. A status message
// grows with the size of the group, but most of its content rarely changes. A delta therefore omits the prefix and the
// suffix that the message shares with the previous one:
//
//	prefix  uvarint, the number of shared bytes at the beginning
//	suffix  uvarint, the number of shared bytes at the end
//	the bytes in between
type statusCodec struct {
	previous []byte // payload of the previous status message, in full
}

// encode returns the payload of the next frame: a delta, or the whole status message.
func (s *statusCodec) encode(m StatusMessage, delta bool) []byte {
	old := s.previous
	next := appendStatus(nil, m)
	s.previous = next
	if !delta {
		return next
	}

	prefix := 0
	suffix := 0
	shorter := min(len(old), len(next))
	for prefix < shorter && old[prefix] == next[prefix] {
		prefix++
	}
	for prefix+suffix < shorter && old[len(old)-1-suffix] == next[len(next)-1-suffix] {
		suffix++
	}

	b := binary.AppendUvarint(binary.AppendUvarint(nil, uint64(prefix)), uint64(suffix))
	return append(b, next[prefix:len(next)-suffix]...)
}

var errBadDelta = errors.New("cannot decode a member's status message: it does not match the previous message")

// decode is the inverse of encode.
func (s *statusCodec) decode(payload []byte, delta bool) (StatusMessage, error) {
	if !delta {
		s.previous = slices.Clone(payload)
		return decodeStatus(payload)
	}

	old := s.previous
	var shared [2]int // prefix and suffix
	for i := range shared {
		length, size := binary.Uvarint(payload)
		if size <= 0 || length > uint64(len(old)-shared[0]) {
			return StatusMessage{}, errBadDelta
		}
		shared[i] = int(length)
		payload = payload[size:]
	}

	if shared[0]+len(payload)+shared[1] > maxStatus {
		return StatusMessage{}, errBadDelta
	}
	s.previous = slices.Concat(old[:shared[0]], payload, old[len(old)-shared[1]:])
	return decodeStatus(s.previous)
}
