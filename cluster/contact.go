package cluster

import (
	"context"
	"time"

	"github.com/raftproxy/raftproxy/internal/history"
)

// minStaleAfter is the time without contact with a leader, or the lag, that makes a node stale. It is longer if the
// election timeout is long.
const minStaleAfter = 5 * time.Second

func (n *Node) staleAfter() time.Duration { return max(minStaleAfter, n.proposer.leaderlessAfter()) }

// farBehind reports whether the lag of this node makes it stale, and not ready.
func (n *Node) farBehind() bool { return n.progress.of(n.id).age >= n.staleAfter() }

// Contact returns whether this node is stale, so that clients that wait for changes may miss some. It does not block.
func (t *table) Contact() *history.Contact { return t.contacts.Current() }

// monitorContact keeps the result of Contact current, until ctx ends.
//
// A known leader is no proof of contact: a learner never forgets its leader, and a follower may receive keepalives but
// no entries. So the node must apply an entry, or complete a linearizable read. An idle group needs the read, and a
// congested group the entries, since its reads may time out.
func (n *Node) monitorContact(ctx context.Context) {
	applied := n.visibleIndex()
	inContact := func(ctx context.Context) bool {
		if !n.ready.serving() {
			return false
		}
		ctx, cancel := context.WithTimeout(ctx, n.proposer.answerTimeout())
		defer cancel()
		confirmed := n.visibleIndex() > applied || n.proposer.barrier(ctx) == nil || n.visibleIndex() > applied
		applied = n.visibleIndex()
		return confirmed
	}
	for ctx.Err() == nil {
		limited, cancel := context.WithTimeout(ctx, n.staleAfter())
		confirmed := inContact(limited)
		for !confirmed && limited.Err() == nil {
			sleep(limited, watchInterval)
			confirmed = inContact(limited)
		}
		cancel()
		if ctx.Err() == nil { // a node that stops ends its watches instead
			n.contacts.SetStale(!confirmed || n.farBehind())
		}
		sleep(ctx, contactInterval(len(n.raft.Voters())))
	}
}

// contactInterval returns the time between two checks of monitorContact. The leader asks all voters to confirm each
// read, so the members of a group with many voters check less often.
func contactInterval(voters int) time.Duration {
	return watchInterval * time.Duration(min(1+voters/6, 5))
}

// visibleIndex returns the index of the last log entry that is visible to readers on this node.
func (n *Node) visibleIndex() uint64 { return max(n.reader.Header().Applied, n.fsm.SpacesApplied()) }
