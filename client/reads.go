package client

import (
	"context"

	"github.com/raftproxy/raftproxy/shm"
)

// The methods in this file only forward to the embedded Reader. They exist because "go doc" does not list promoted
// methods. They have value receivers so that, like the promoted methods, they are available on both Table and *Table.

// Get appends the value of key to dst, and allocates only if dst has to grow. If the key does not exist or has
// expired, or after Close, it returns dst and false. It reads this node's replica: call [Table.Sync] first for a
// linearizable read.
func (t Table) Get(dst, key []byte) (out []byte, ok bool) { return t.Reader.Get(dst, key) }

// Length returns the length of the value that Get would append.
func (t Table) Length(key []byte) int { return t.Reader.Length(key) }

// Picture returns a snapshot of the table, for listing keys or reading several keys consistently. Its cost does not
// depend on the size of the table. See [shm.Reader.Picture] for its errors.
func (t Table) Picture() (*shm.Picture, error) { return t.Reader.Picture() }

// Revision returns the revision of the table, which increases with each change.
func (t Table) Revision() uint64 { return t.Reader.Revision() }

// Wait waits until the table's revision exceeds the given revision, or ctx ends. Meanwhile it occupies a thread.
func (t Table) Wait(ctx context.Context, revision uint64) error { return t.Reader.Wait(ctx, revision) }

// Header returns the size and the revision of the table, and the node's last heartbeat.
func (t Table) Header() shm.Header { return t.Reader.Header() }

// Err returns the reason why the newest table cannot be read, such as a limit on open files. While Err is not nil, Get
// reads an older table.
func (t Table) Err() error { return t.Reader.Err() }
