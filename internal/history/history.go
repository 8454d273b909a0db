// Package history defines the changes that watchers of the table receive. Exported methods of cluster and proxy use
// its type, so the path of this package is part of their API.
package history

// Change is a change to the table, or the last change to a key.
type Change struct {
	Revision uint64
	Key      []byte
	Value    []byte // nil if the key was deleted or the value is omitted
	Large    bool   // the value is omitted because it is too long
	Changed  uint64 // time of the proposal in microseconds since 1970, 0 if unknown
	Token    uint64 // token of the key's lease, 0 if it has none
}
