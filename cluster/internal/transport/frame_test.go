package transport

import (
	"bytes"
	"errors"
	"slices"
	"testing"
	"testing/iotest"
)

func encodeFrame(kind frameKind, payload []byte) []byte {
	b := append(make([]byte, frameHeader), payload...)
	putHeader(b, kind)
	return b
}

// FuzzFrame uses its input both as a stream of frames and as a payload. capacity is the size of the initial buffer.
func FuzzFrame(f *testing.F) {
	f.Add(slices.Concat(encodeFrame(frameNote, []byte("note")), encodeFrame(frameReceipt, nil)), uint8(2))
	f.Add(encodeFrame(frameStatus, []byte("truncated"))[:frameHeader+1], uint8(100))
	f.Add(encodeFrame(frameReceipt, []byte("too long")), uint8(0))
	f.Add(encodeFrame(frameAnswer, []byte("unexpected")), uint8(0))
	f.Add([]byte{byte(frameMessages), 1, 0, 0, 0, 0, 0, 0, 0}, uint8(0)) // this header claims a payload of 16 MiB
	f.Fuzz(func(t *testing.T, input []byte, capacity uint8) {
		checkFrames(t, input, make([]byte, capacity))
		checkPayload(t, input, make([]byte, capacity))
	})
}

// checkFrames checks that each accepted frame is allowed and encodes to the consumed bytes, and that a claimed length
// alone causes no large allocation.
func checkFrames(t *testing.T, stream, buf []byte) {
	kinds := []frameKind{frameStatus, frameDelta, frameMessages, frameChunk, frameNote, frameReceipt}
	r := bytes.NewReader(stream)
	for {
		start := len(stream) - r.Len()
		kind, payload, next, err := readFrame(r, buf, kinds...)
		if cap(next) > max(trustedLength, 2*len(stream)) {
			t.Fatalf("a stream of %d bytes allocates %d bytes", len(stream), cap(next))
		}
		if err != nil {
			return
		}

		if !slices.Contains(kinds, kind) || len(payload) > kind.limit() {
			t.Fatalf("a frame of kind %q with %d bytes is accepted", kind, len(payload))
		}
		if got, want := encodeFrame(kind, payload), stream[start:len(stream)-r.Len()]; !bytes.Equal(got, want) {
			t.Fatalf("the frame encodes to %x, want %x", got, want)
		}
		buf = next
	}
}

// checkPayload checks that a payload survives a round trip with short reads, and that a flipped bit is detected.
func checkPayload(t *testing.T, payload, buf []byte) {
	frame := encodeFrame(frameMessages, payload)
	kind, got, buf, err := readFrame(iotest.HalfReader(bytes.NewReader(frame)), buf, frameMessages)
	if err != nil || kind != frameMessages || !bytes.Equal(got, payload) {
		t.Fatalf("a round trip returns %q, %x, %v; want the payload %x", kind, got, err, payload)
	}

	frame[len(frame)-1] ^= 1
	if _, _, _, err := readFrame(bytes.NewReader(frame), buf, frameMessages); !errors.Is(err, errFrameDamaged) {
		t.Fatalf("a damaged frame returns %v, want errFrameDamaged", err)
	}
}
