// Package command defines the entries of the Raft log, and the data that they refer to: transactions, key spaces,
// members and limits. It encodes and decodes them. It has no state, and must not know how entries are replicated or
// applied.
package command
