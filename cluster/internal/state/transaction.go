package state

import (
	"cmp"
	"slices"

	"github.com/raftproxy/raftproxy/cluster/internal/command"
)

// holds reports whether a condition holds.
func (f *Machine) holds(c *command.Condition) bool {
	if c.Target == command.TargetGranted {
		there := 1
		if f.spaces.granted(c.Space, c.Number) {
			there = 0
		}
		return c.Relation.Fits(there)
	}
	if c.Space == command.SpaceTable {
		e, ok := f.w.Get(c.Key)
		return (ok || c.Target != command.Value) &&
			c.Compare(command.Attributes{Value: e.Value, ModRevision: e.Revision, Lease: e.Token})
	}
	return f.spaces.keys[c.Space].holds(c)
}

// transact executes a transaction. If it returns an error, the state machine halts.
func (f *Machine) transact(index uint64, c *command.Command) (out command.Outcome, err error) {
	looked := 0
	clear(f.chosen)
	chosen := c.Txn.Choose(f.holds, f.chosen[:0], &out, &looked)
	f.chosen = chosen
	if missing := f.missing(chosen); missing != command.NotRefused {
		return command.Outcome{Refused: missing}, nil
	}
	if !f.computeSums(chosen, &out) {
		return command.Outcome{Refused: command.NoSum}, nil
	}
	chosen, ok := f.expandCounts(chosen, &out)
	if !ok {
		return command.Outcome{Refused: command.NoSum}, nil
	}
	if !f.allows(chosen) {
		return command.Outcome{Refused: command.ExceedsQuota, Space: c.Space}, nil
	}
	// Operations on the table come first, since they may have to wait for shared memory.
	slices.SortStableFunc(chosen, func(a, b *command.Operation) int {
		return cmp.Compare(min(a.Space, 1), min(b.Space, 1))
	})
	own, found := c.Space == command.SpaceBytes && c.Origin == f.origin, [][]*KeyValue{}
	granted, locked := uint64(0), false
	for _, o := range chosen {
		if o.Space != command.SpaceTable && !locked {
			locked = true
			f.spaces.txn.Lock()
			defer f.spaces.endTxn(index)
		}
		if own && (o.Op == command.OpSet || o.Op == command.OpDelete || o.Op == command.OpRead) {
			found = append(found, f.spaces.keys[o.Space].list(o.Key, o.End))
		}
		o.Changed = c.Time
		if o.Op == command.OpSet && o.Number != 0 {
			o.Changed = o.Number
		}
		if o.Options&command.WithGranted != 0 {
			o.Lease = granted
		}
		if o.Op == command.OpSet && !f.spaces.granted(o.Space, o.Lease) {
			o.Lease = 0 // otherwise the key would belong to a lease that is granted later with this ID
		}
		switch o.Op {
		case command.OpGrant:
			granted = o.Lease
			if granted == 0 {
				granted = f.revisionOf(o.Space) + 1 // revision of the next change
			}
			f.spaces.grant(index, o, granted)
		case command.OpRevoke:
			for _, key := range f.spaces.revoke(o) {
				if err := f.change(index,
					&command.Operation{Op: command.OpDelete, Space: o.Space, Key: key, Changed: c.Time}); err != nil {
					return out, err
				}
			}
		case command.OpCheckpoint:
			f.spaces.checkpoint(o)
		case command.OpCompact:
			f.spaces.history.compacted = max(f.spaces.history.compacted, o.Number)
		case command.OpLimit:
			next, _ := f.limits.Load().With(string(o.Key), o.Number)
			f.limits.Store(&next)
		case command.OpSet, command.OpDelete:
			if err := f.change(index, o); err != nil {
				return out, err
			}
		case command.OpRead, command.OpTransaction, command.OpAdd, command.OpCount:
			// They change nothing, or were replaced by other operations.
		}
	}
	out.Revision = f.revisionOf(c.Space)
	if own {
		f.calls.Found(c.Seq, found)
	}
	return out, nil
}

// computeSums replaces each OpAdd by the set of its result. It returns false if an addition is not possible.
func (f *Machine) computeSums(chosen []*command.Operation, out *command.Outcome) bool {
	for _, o := range chosen {
		if o.Op != command.OpAdd {
			continue
		}
		old, exists := f.w.Get(o.Key)
		sum, err := command.Sum(old.Value, exists, int64(o.Number))
		if err != nil {
			return false
		}
		*o, out.Sum = command.SetSum(o.Key, sum), sum
	}
	return true
}

// missing returns a refusal if an operation with the option MustExist needs a key or a lease that does not exist.
func (f *Machine) missing(chosen []*command.Operation) command.Refusal {
	for _, o := range chosen {
		switch {
		case o.Options&command.MustExist == 0:
		case o.Options&(command.KeepLease|command.KeepValue) != 0 && f.spaces.keys[o.Space].get(o.Key) == nil:
			return command.KeyNotFound
		case o.Lease != 0 && !f.spaces.granted(o.Space, o.Lease):
			return command.LeaseNotFound
		}
	}
	return command.NotRefused
}

// change changes keys in any key space.
func (f *Machine) change(index uint64, o *command.Operation) error {
	switch {
	case o.Space == command.SpaceTable:
		return f.write(index, o)
	case o.Op == command.OpSet:
		f.spaces.set(index, o)
	default:
		f.spaces.delete(index, o)
	}
	return nil
}

// allows reports whether the quotas have room for the chosen operations.
func (f *Machine) allows(chosen []*command.Operation) bool {
	more := [command.SpaceCount]int64{}
	for _, o := range chosen {
		if o.Op == command.OpSet && o.Space != command.SpaceTable {
			more[o.Space] += f.spaces.keys[o.Space].growth(o) // existing keys can change in a full space unless they grow
		}
	}
	return f.fits(chosen) && f.spaces.fit(more, f.limits.Load().EffectiveKVQuota())
}

func (f *Machine) revisionOf(space command.Space) uint64 {
	if space == command.SpaceTable {
		return f.w.Stats().Revision
	}
	return f.spaces.revision(space)
}

// fits reports whether the quota of the table allows the chosen operations. Each operation must leave the table within
// the quota, or must not make it larger.
func (f *Machine) fits(chosen []*command.Operation) bool {
	stats := f.w.Stats()
	used, quota := command.Usage(uint64(stats.Keys), stats.Bytes), f.limits.Load().Quota
	most := int64(0)
	for _, o := range chosen {
		if o.Op == command.OpSet && o.Space == command.SpaceTable {
			most += command.Usage(1, uint64(len(o.Key)+len(o.Value)))
		}
	}
	if used+most <= quota { // it fits even if it replaces no key
		return true
	}
	more := int64(0)
	sizes := make(map[string]int64, len(chosen)) // usage of each key after the operations so far
	for _, o := range chosen {
		if o.Space != command.SpaceTable || o.Op != command.OpSet && o.Op != command.OpDelete {
			continue
		}
		before, seen := sizes[string(o.Key)]
		if !seen {
			if old, ok := f.w.Get(o.Key); ok {
				before = command.Usage(1, uint64(len(o.Key)+len(old.Value)))
			}
		}
		after := int64(0)
		if o.Op == command.OpSet {
			after = command.Usage(1, uint64(len(o.Key)+len(o.Value)))
		}
		sizes[string(o.Key)] = after
		more += after - before
		if after > before && used+more > quota {
			return false
		}
	}
	return true
}
