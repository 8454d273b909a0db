package state

import (
	"slices"

	"github.com/raftproxy/raftproxy/cluster/internal/command"
	"github.com/raftproxy/raftproxy/cluster/internal/raft"
)

// sessionState is the state that every replica keeps for the session of a member's process. It records which of the
// session's commands were applied, so that a command that is in the log twice takes effect only once.
//
// Only commands that a call may still be waiting for are recorded. Each command carries its session's lowest
// outstanding sequence number, the low-water mark, so records below that number can be discarded.
type sessionState struct {
	member raft.ID
	low    uint64 // commands with a lower sequence are no longer applied
	// outcomes holds the outcomes of the applied commands, by sequence number. The outcome of a write is the zero value,
	// unless the write was refused. Snapshots include the outcomes, because a node that is waiting for a command may
	// receive a snapshot instead of the command's log entry.
	outcomes map[uint64]command.Outcome
}

func newSessionState(m raft.ID) *sessionState {
	return &sessionState{member: m, low: 1, outcomes: make(map[uint64]command.Outcome)}
}

// admission is the decision whether to apply a command.
type admission uint8

const (
	admitNew       admission = iota
	admitDuplicate           // it was applied before
	admitAbandoned           // its proposer no longer waits for it, according to the low-water mark of a later command
)

// admit decides whether to apply a command, and if so marks it as applied. It also removes the outcomes below the
// command's low-water mark. The command must come from Command.Decode.
func (s *sessionState) admit(seq, low uint64) admission {
	if low >= s.low+command.WindowSize {
		clear(s.outcomes) // all of them are lower
		s.low = low
	}
	for ; s.low < low; s.low++ {
		delete(s.outcomes, s.low)
	}

	switch {
	case seq < s.low:
		return admitAbandoned
	case s.has(seq):
		return admitDuplicate
	}
	s.outcomes[seq] = command.Outcome{}
	return admitNew
}

// has reports whether a command was applied.
func (s *sessionState) has(seq uint64) bool {
	_, ok := s.outcomes[seq]
	return ok
}

// words returns a bitmap with one bit for each sequence number, from s.low up to the highest applied one. A bit is set
// if the command with that sequence number was applied.
func (s *sessionState) words() []uint64 {
	top := s.low
	for seq := range s.outcomes {
		top = max(top, seq+1)
	}

	words := make([]uint64, (top-s.low+63)/64)
	for seq := range s.outcomes {
		bit := seq - s.low
		words[bit/64] |= 1 << (bit % 64)
	}
	return words
}

// sorted returns, in ascending order, the sequence numbers of the outcomes that the given function selects.
func (s *sessionState) sorted(which func(command.Outcome) bool) (seqs []uint64) {
	for seq, o := range s.outcomes {
		if which(o) {
			seqs = append(seqs, seq)
		}
	}
	slices.Sort(seqs)
	return seqs
}
