package state

import (
	"slices"

	"github.com/raftproxy/raftproxy/cluster/internal/command"
	"github.com/raftproxy/raftproxy/cluster/raft"
)

// sessionState is the state that every replica keeps for the session of a member's process. It records which of its
// commands were applied, so that a command that is in the log twice takes effect only once.
//
// It only has the commands for which a call may still wait: each command contains the lowest outstanding sequence of
// its session.
type sessionState struct {
	member raft.ID
	low    uint64 // commands with a lower sequence are no longer applied
	// outcomes has the outcomes of the applied commands, by sequence. The outcome of a write is zero, unless it was
	// refused. Snapshots contain the outcomes, since the node that waits for a command may receive a snapshot instead of
	// the command.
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

// words returns one bit for each sequence from low to the highest applied one. It is set if the command was applied.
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

// sorted returns the sequences of the selected outcomes in ascending order.
func (s *sessionState) sorted(which func(command.Outcome) bool) (seqs []uint64) {
	for seq, o := range s.outcomes {
		if which(o) {
			seqs = append(seqs, seq)
		}
	}
	slices.Sort(seqs)
	return seqs
}
