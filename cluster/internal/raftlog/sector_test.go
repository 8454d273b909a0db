package raftlog

import (
	"encoding/binary"
	"slices"
	"testing"
)

// TestInconsistentLengths checks that sectors with valid checksums only form a record if their lengths agree.
func TestInconsistentLengths(t *testing.T) {
	p := place{file: 1, record: 1}
	data := p.scatter(nil, make([]byte, 600))
	if record, ok := p.gather(nil, data); !ok || len(record) != 600 {
		t.Fatalf("an intact record: got %d bytes, ok = %v", len(record), ok)
	}

	other := p.scatter(nil, make([]byte, 700))
	if record, ok := p.gather(nil, slices.Concat(data[:sector], other[sector:])); ok {
		t.Errorf("the sectors of two records were accepted as one of %d bytes", len(record))
	}

	binary.LittleEndian.PutUint32(data[lengthOffset:], 0)
	binary.LittleEndian.PutUint32(data, p.checksum(data[:sector], 0))
	if _, ok := p.gather(nil, data); ok {
		t.Error("a record of length 0 was accepted")
	}
}
