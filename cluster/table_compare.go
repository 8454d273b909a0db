package cluster

import (
	"sync"

	"github.com/rs/zerolog"

	"github.com/raftproxy/raftproxy/cluster/internal/command"
	"github.com/raftproxy/raftproxy/cluster/internal/raft"
	"github.com/raftproxy/raftproxy/cluster/internal/state"
)

// comparison holds, for each other member, the result of the last comparison between that member's table and this
// member's table. The result is the log index at which the tables differed, or 0 if they were equal.
type comparison struct {
	mu  sync.Mutex
	all map[raft.ID]uint64
}

// compare compares the table hashes in a peer's status message with the hashes of this member's table at the same log
// indexes.
func (c *comparison) compare(peer peer, f *state.Machine, log zerolog.Logger) {
	for _, theirs := range peer.States {
		hash, ok := f.StateAt(theirs.Index)
		if !ok {
			continue
		}

		differs := uint64(0)
		if hash != theirs.Hash {
			differs = theirs.Index
		}

		c.mu.Lock()
		if c.all == nil {
			c.all = make(map[raft.ID]uint64)
		}
		before := c.all[peer.id]
		c.all[peer.id] = differs
		c.mu.Unlock()

		switch {
		case differs != 0 && before == 0:
			log.Error().Uint64("other", peer.number).Uint64("index", theirs.Index).
				Msg("the table differs from the table of another member")
		case differs == 0 && before != 0:
			log.Info().Uint64("other", peer.number).Uint64("index", theirs.Index).
				Msg("the table matches the table of the other member again")
		}
	}
}

// differing returns the numbers of the members whose tables differ from this member's table. alone is true if at least
// two members differ and no member has an equal table. In that case, this member's table is the wrong one.
func (c *comparison) differing(members *command.Membership) (numbers []uint64, alone bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	same := 0
	for _, m := range members.Members {
		switch differs, compared := c.all[m.ID]; {
		case differs != 0:
			numbers = append(numbers, m.Number)
		case compared:
			same++
		}
	}
	return numbers, same == 0 && len(numbers) > 1
}
