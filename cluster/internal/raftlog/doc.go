// Package raftlog stores the log of a Raft replica. However the last process has ended, Open returns a log with
// everything that was acknowledged, or an error. The package does not interpret entries, does not know the other
// members, and does not decide how the node reacts to a failed disk: it asks its owner whether to retry.
//
// A log is a sequence of files, which get their full size before they are used. Each record begins on a new page,
// and is synced before the next one is written. Therefore only the last record can be incomplete, or exist only in
// the page cache. Each sector of a record has its own checksum. If some of the sectors are valid and the others are
// still zero, the write was interrupted, and the record was never acknowledged. Everything else is damage.
//
// After a failed sync, the operating system may treat data as written although it is not on the disk. The log therefore
// never writes to a file again after an error or a restart, but continues in a new file. The new file begins with the
// last record, which may not be on the disk yet, and repeats everything in the older files except their entries.
package raftlog
