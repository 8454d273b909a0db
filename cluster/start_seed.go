package cluster

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"

	"github.com/raftproxy/raftproxy/cluster/internal/command"
	"github.com/raftproxy/raftproxy/cluster/internal/datadir"
	"github.com/raftproxy/raftproxy/cluster/internal/state"
	"github.com/raftproxy/raftproxy/shm"
)

// loadSeed sets the keys of the seed, if there is one. If it is interrupted, it starts again from the
// beginning. No calls are answered before it has finished.
func (n *Node) loadSeed(ctx context.Context) error {
	name := n.data.Identity().Seed
	if name == "" {
		return nil
	}

	path := filepath.Join(n.data.Path(), name)
	f, err := os.Open(path)
	if err != nil {
		return fmt.Errorf("the initial table of the group: %w", err)
	}
	defer f.Close()
	from, err := state.ReadBackup(f, func(shm.Entry) error { return nil }) // the leases are at the end of the file
	if err != nil {
		return fmt.Errorf("%s: %w", path, err)
	}

	level := from.Level()
	n.ready.setReason(fmt.Sprintf("setting the %d initial keys of the group", from.Keys))
	if err := n.proposer.begin(ctx, level, from.Revision); err != nil { // there are no other members yet
		return err
	}

	// The leases come first, since a key can only be attached to a lease that exists.
	to := &seeder{n: n, ctx: ctx}
	to.add(from.Grants()...)
	if _, err := f.Seek(0, io.SeekStart); err != nil {
		return err
	}
	_, err = state.ReadBackup(f, func(e shm.Entry) error {
		if e.Token == 0 || from.HasLease(e.Token) {
			to.add(command.Operation{
				Op:     command.OpSet,
				Key:    bytes.Clone(e.Key),
				Value:  bytes.Clone(e.Value),
				Lease:  e.Token,
				Number: e.Changed,
			})
		}
		return to.err
	})
	if err != nil && to.err == nil {
		return fmt.Errorf("%s: %w", path, err)
	}

	to.add(from.OtherKeys()...)
	to.add(from.Grants()...) // all leases start again with their full duration
	to.flush()

	if to.err == nil && level >= command.LevelHistory {
		// Clients of a KV that followed an earlier group cannot continue from a revision of that group, since they would
		// miss the keys that were deleted in between.
		to.add(command.Operation{Op: command.OpCompact, Space: command.SpaceBytes, Number: n.kv.Revision()})
		to.flush()
	}
	if to.err != nil {
		return to.err
	}

	if err := n.data.Change(func(id *datadir.Identity) { id.Seed = "" }); err != nil {
		return err
	}
	n.log.Info().Uint64("keys", from.Keys-from.Dropped).Msg("the group has started with the recovered table")
	return errors.Join(os.Remove(path), n.data.RemoveOldLogs())
}

// seeder proposes the operations that set the initial keys, many in one command. It keeps the first error in err and
// proposes nothing after it.
type seeder struct {
	n    *Node
	ctx  context.Context
	ops  []command.Operation
	size int
	err  error
}

func (s *seeder) add(ops ...command.Operation) {
	for _, o := range ops {
		s.ops = append(s.ops, o)
		s.size += len(o.Key) + len(o.Value)
		if s.size >= manyBytes || len(s.ops) >= manyOperations {
			s.flush()
		}
	}
}

func (s *seeder) flush() {
	if s.err == nil && len(s.ops) > 0 {
		if _, err := s.n.proposer.transact(s.ctx, command.SpaceTable, &command.Txn{Then: s.ops}); err != nil {
			s.err = err
		}
	}
	s.ops = nil
	s.size = 0
}
