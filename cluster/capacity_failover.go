package cluster

import (
	"time"

	"github.com/raftproxy/raftproxy/cluster/internal/command"
)

// A failover needs only a few small commands: the leader ends the lease of the old primary, the other clients of the KV
// renew their leases and write some small keys, and the nodes record the new primary. These commands are called urgent.
// SQL statements or bulk writes can reach each of the following limits, so each limit has a reserve that only urgent
// commands may use:
//
//	limit                 reserve                          checked in
//	commands in flight    reserveCommands, reserveBytes    raftSession.begin
//	memory                reserveBytes                     capacity.checkKV
//	leases of the KV      reserveBytes                     capacity.checkKV
//	free disk space       freeForSets                      proposer.proposeOnce
const (
	reserveBytes    = 1 << 20
	reserveCommands = 1024
)

// A KV transaction counts as urgent only if it stays within these limits.
const (
	urgentBytes = 16 << 10
	urgentLease = 10 * time.Minute // duration of a new lease
)

// urgent reports whether a command may use the reserves.
func urgent(c *command.Command) bool {
	switch {
	case c.Kind != command.KindTransaction:
		return false
	case c.Space == command.SpaceRecords:
		return true
	case c.Space == command.SpaceBytes:
		for _, o := range c.Txn.Else { // see KV.Grant
			if o.Op == command.OpGrant && o.Number > uint64(urgentLease.Milliseconds()) {
				return false
			}
		}
		return c.Txn.Length() <= urgentBytes
	}
	// A client's OpRevoke has no Renewal, so a nonzero Renewal identifies the members' own commands that end leases.
	return len(c.Txn.Then) > 0 && c.Txn.Then[0].Op == command.OpRevoke && c.Txn.Then[0].Renewal != 0
}
