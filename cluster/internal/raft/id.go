package raft

import (
	"encoding/binary"
	"encoding/hex"
	"strconv"
)

// ID is the ID of a data directory, and identifies the member in Raft. Its text form has 16 hex digits.
// The library uses that text as the member's network address, and package transport finds the real one.
type ID uint64

// String returns the text form. It avoids package fmt, because each batch of messages needs it twice.
func (id ID) String() string {
	var b [8]byte
	binary.BigEndian.PutUint64(b[:], uint64(id))
	return hex.EncodeToString(b[:])
}

// MarshalText implements encoding.TextMarshaler.
func (id ID) MarshalText() ([]byte, error) { return []byte(id.String()), nil }

// UnmarshalText implements encoding.TextUnmarshaler.
func (id *ID) UnmarshalText(text []byte) error {
	n, err := strconv.ParseUint(string(text), 16, 64)
	*id = ID(n)
	return err
}
