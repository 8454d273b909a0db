// Package state applies the commands of the Raft log, and writes and reads snapshots and backups of the result.
//
// A Machine has the table, the other key spaces, the leases, the members, the limits and the sessions. It writes the
// table to a segment in shared memory, and reports the outcomes of this process's commands to Calls. Its locks and
// fields are private: other packages read it through its methods, and change it only through the log.
//
// The package opens no file or connection. It must not know the leader, other processes, the settings of a node, or
// SQLSTATEs.
package state
