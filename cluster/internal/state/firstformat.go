package state

import (
	"bufio"
	"cmp"
	"io"

	"github.com/cespare/xxhash/v2"

	"github.com/raftproxy/raftproxy/cluster/internal/command"
	"github.com/raftproxy/raftproxy/cluster/internal/raft"
	"github.com/raftproxy/raftproxy/shm"
)

// FirstFormat is the state machine of format 1, in which earlier versions wrote their data directories.
type FirstFormat struct {
	w       *shm.Writer
	origins map[uint64]*firstOrigin
}

// NewFirstFormat returns an empty state that writes its table to w.
func NewFirstFormat(w *shm.Writer) *FirstFormat {
	return &FirstFormat{w: w, origins: map[uint64]*firstOrigin{}}
}

// firstOrigin records which commands from one process of a member have been applied. This is needed because the log may
// contain a command twice. epoch counts how often the member has been started.
type firstOrigin struct {
	epoch uint64
	*sessionState
}

// Apply applies an entry of the log. A command of format 1 consists of
//
//	version                  1 byte: 1
//	op                       1 byte: OpSet or OpDelete
//	origin, epoch, seq, low  uvarints
//	key                      uvarint length, bytes
//	value                    uvarint length, bytes; OpSet only
//
// A command with several operations has version 2, and 3 in place of op. After low, it has the uvarint number of
// operations, and for each operation op, key and value.
func (s *FirstFormat) Apply(e raft.Entry) error {
	cmd := e.Cmd
	const many = 3
	if len(cmd) < 2 {
		return command.ErrDamaged
	}
	knownVersion := cmd[0] == 1 || cmd[0] == 2
	opFitsVersion := (cmd[0] == 2) == (cmd[1] == many)
	if !knownVersion || !opFitsVersion {
		return command.ErrDamaged
	}

	d := command.Decoder{Rest: cmd[2:]}
	origin := d.Number()
	epoch := d.Number()
	seq := d.Number()
	low := d.Number()
	ops := []command.Operation{{Op: command.Opcode(cmd[1])}}
	if cmd[1] == many {
		count := d.Number()
		if count == 0 || count > uint64(len(d.Rest)) {
			return command.ErrDamaged
		}
		ops = make([]command.Operation, count)
	}

	for i := range ops {
		o := &ops[i]
		if cmd[1] == many && len(d.Rest) > 0 {
			o.Op = command.Opcode(d.Rest[0])
			d.Rest = d.Rest[1:]
		}
		o.Key = d.Bytes(command.MaxKey)
		if o.Op == command.OpSet {
			o.Value = d.Bytes(command.MaxValue)
		}
		d.Failed = d.Failed || (o.Op != command.OpSet && o.Op != command.OpDelete)
	}

	complete := !d.Failed && len(d.Rest) == 0
	hasSession := origin != 0 && epoch != 0
	inWindow := low != 0 && low <= seq && seq-low < command.WindowSize && seq <= command.MaxSequence
	if !complete || !hasSession || !inWindow {
		return command.ErrDamaged
	}

	if s.admit(origin, epoch, seq, low) {
		for _, o := range ops {
			if err := s.execute(e.Index, o); err != nil {
				return err
			}
		}
	}
	s.w.Commit(e.Index)
	return nil
}

func (s *FirstFormat) execute(index uint64, o command.Operation) error {
	if o.Op == command.OpDelete {
		_, err := s.w.Delete(index, o.Key)
		return err
	}
	return s.w.Set(index, o.Key, o.Value)
}

// admit reports whether to apply a command.
func (s *FirstFormat) admit(origin, epoch, seq, low uint64) bool {
	o := s.origins[origin]
	if o == nil || epoch > o.epoch {
		o = &firstOrigin{epoch, newSessionState(0)}
		s.origins[origin] = o
	}
	return epoch == o.epoch && o.admit(seq, low) == admitNew
}

// Restore reads a snapshot, which consists of
//
//	version 1 byte, 1; applied, count, hash   u64
//	key and value  count times: uvarint length, bytes
//	origins        uvarint count; for each: uvarints origin, epoch, low and number of words, and the words of its window
//	checksum       u64, xxhash64 of all preceding bytes
func (s *FirstFormat) Restore(r io.Reader) error {
	in := &snapshotReader{in: bufio.NewReader(r), sum: xxhash.New()}
	in.fixed(in.one[:])
	in.check(in.one[0] == 1, "version %d", in.one[0])
	applied := in.u64()
	count := in.u64()
	in.u64() // the hash is not needed, since there is a checksum
	if in.err != nil {
		return in.err
	}

	read := uint64(0)
	return s.w.Replace(applied, count, 0, 0, nil, func() (e shm.Entry, err error) {
		if read == count {
			s.readOrigins(in)
			return e, cmp.Or(in.err, io.EOF)
		}
		read++
		e = shm.Entry{Revision: read, Key: in.bytes(nil, command.MaxKey), Value: in.bytes(nil, command.MaxValue)}
		return e, in.err
	})
}

// readOrigins reads the part of a snapshot after the keys.
func (s *FirstFormat) readOrigins(in *snapshotReader) {
	for count := in.uvarint(); count > 0 && in.err == nil; count-- {
		id := in.uvarint()
		o := &firstOrigin{in.uvarint(), newSessionState(0)}
		in.window(o.sessionState)
		s.origins[id] = o
	}
	in.end()
}

// WriteTable writes a backup of a table that has no leases, as in format 1.
func WriteTable(w io.Writer, p *shm.Picture, limits command.Limits) error {
	return writeBackup(w, p, groupState{members: command.NewMembership(nil), limits: limits}, func() error { return nil })
}
