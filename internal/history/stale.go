package history

import (
	"strconv"

	"github.com/raftproxy/raftproxy/internal/sqlstate"
)

// StaleError returns the error of a call that has waited for changes on a stale node, and has found none.
func StaleError() *sqlstate.Error {
	return &sqlstate.Error{State: sqlstate.ObjectNotInPrerequisiteState,
		Message: "raftable changes may be missing: this node has lost contact with the leader",
		Detail:  "The call found no changes on this node, and changed nothing.",
		Hint:    "Call again with the same revision, on another node if possible."}
}

// AppendStale appends the JSON notification that the node is stale. The watcher must have received all changes up to
// the revision. The notification includes "lost", which a watcher must handle even if it does not know "stale".
func AppendStale(dst []byte, revision uint64) []byte {
	return append(strconv.AppendUint(append(dst, `{"revision":`...), revision, 10), `,"lost":true,"stale":true}`...)
}
