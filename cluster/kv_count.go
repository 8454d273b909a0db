package cluster

import "github.com/raftproxy/raftproxy/cluster/internal/command"

// Count returns the number of keys from key up to, but not including, end on this node's replica, without visiting
// them. It returns 0 if end is empty.
func (kv *KV) Count(key, end []byte) int {
	read := command.Operation{Op: command.OpRead, Space: command.SpaceBytes, Key: key, End: end}
	return kv.fsm.KVCost(&command.Txn{Then: []command.Operation{read}}).Covered
}
