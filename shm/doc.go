// Package shm stores a key-value table in a memory-mapped file. One process writes the table, and any number of
// goroutines and processes read it without locks or system calls. The package does not depend on Raft, SQL or the
// network: an "applied index" is just a number that increases with every commit.
//
// This package is meant for the node, which writes the table, and for package client. Applications should use
// [github.com/raftproxy/raftproxy/client], and need only the types that it returns, such as [Picture].
//
// # Layout
//
// A file contains one generation of the table. All numbers are little-endian (the package does not build on other
// platforms), and offsets are in bytes from the start of the file:
//
//	header   512 bytes            see the struct header
//	slots    8 bytes * slotCount  index by key: open addressing, linear probing
//	arena    arenaSize bytes      immutable records, appended
//
// A slot is 0 if it was never used. Otherwise it contains the upper 16 bits of the key's hash, followed by the
// 48-bit offset of the newest record of that key. The lower bits of the hash select the slot where probing starts.
// A slot never becomes empty again: the slot of a deleted key refers to a tombstone.
//
// A record starts at a multiple of 8, and apart from Note.Expires never changes once a slot refers to it. It contains
// the index at which it took effect, and the offset of the previous version of the same key, which is always lower:
//
//	index u64 | prev u64 | content u64 | revision u64 | valueLen u32 | keyLen u32 | key | 0 | value | 1 to 8 zeros | note
//
// Because of the zeros, each key and value is also a C string. The note consists of three numbers, changed u64 | token
// u64 | expires i64; see Note. The header has the length of a note, which is 0 or 16 in segments of earlier writers.
//
// A later writer may add data without a new layout version, by making the note or the header longer. Readers ignore
// such additions.
//
// # Protocol
//
// The writer appends a record and publishes it with one atomic store to its slot. A reader first loads the applied
// index, then the slot, and then follows prev to the first record whose index is not greater. Therefore it never
// sees a record before its commit, a reader that keeps an applied index sees the table as of that index, and a
// writer that dies halfway has published nothing.
//
// Readers can wait for a change with a futex, the signal. It is raised by every commit with a change, and at the
// end of a generation.
//
// A full generation is not extended. The writer copies the live records to a new file, marks the old one as
// superseded, and renames the new file over it. Nothing is committed between the mark and the rename, so a reader
// that sees the mark but still finds the old file has the current content. Old mappings stay valid until their last
// user drops them.
package shm
