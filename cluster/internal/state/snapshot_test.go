package state

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"iter"
	"maps"
	"math/rand/v2"
	"path/filepath"
	"reflect"
	"slices"
	"testing"

	"github.com/cespare/xxhash/v2"

	"github.com/raftproxy/raftproxy/cluster/internal/command"
	"github.com/raftproxy/raftproxy/cluster/internal/raft"
	"github.com/raftproxy/raftproxy/shm"
)

// encode returns a snapshot of the given content, in key order.
func encode(t testing.TB, content map[string]string, group groupState) []byte {
	t.Helper()
	var records iter.Seq[shm.Entry] = func(yield func(shm.Entry) bool) {
		for _, k := range slices.Sorted(maps.Keys(content)) {
			if !yield(shm.Entry{Key: []byte(k), Value: []byte(content[k]), Revision: uint64(len(k))}) {
				return
			}
		}
	}

	var b bytes.Buffer
	head := snapshotHead{applied: 77, revision: 70, count: uint64(len(content)), hash: 0x1234}
	if err := writeSnapshot(&b, head, records, group, func() error { return nil }); err != nil {
		t.Fatal(err)
	}
	return b.Bytes()
}

// decode reads a whole snapshot.
func decode(b []byte) (head snapshotHead, content map[string]string, group groupState, err error) {
	s, head, err := newSnapshotReader(bytes.NewReader(b))
	if err != nil {
		return head, nil, group, err
	}

	content = make(map[string]string)
	for {
		e, err := s.next()
		if err == io.EOF {
			return head, content, s.group, nil
		}
		if err != nil {
			return head, nil, group, err
		}
		content[string(e.Key)] = string(e.Value)
	}
}

func noGroup() groupState {
	return groupState{members: command.NewMembership(nil), limits: highLimits, sessions: map[uint64]*sessionState{}}
}

func sampleGroup() groupState {
	g := groupState{members: nineMembers(), limits: highLimits, sessions: map[uint64]*sessionState{}}
	g.members = g.members.Without(11, 2).
		With(12, command.Member{Number: 2, ID: 77, Address: "host:7001", Since: 12, Added: 1e9})

	for _, c := range []struct{ member, seq, low uint64 }{
		{1, 1, 1}, {1, 3, 1}, {77, 70_000, 70_000}, {77, 70_000 + command.WindowSize - 1, 70_000}, {3, 5, 5}, {3, 9, 9},
	} {
		s := g.sessions[originOf(c.member, 1)]
		if s == nil {
			s = newSessionState(raft.ID(c.member))
			g.sessions[originOf(c.member, 1)] = s
		}
		s.admit(c.seq, c.low)
	}
	g.sessions[originOf(1, 1)].outcomes[3] = command.Outcome{Refused: command.ExceedsQuota}
	return g
}

// spacesGroup returns a group state that uses every feature of feature version 4 and later.
func spacesGroup() groupState {
	g := sampleGroup()
	g.featureVersion = command.KnownFeatureVersion
	g.spaces = newSpaces()
	g.sessions[originOf(1, 1)].outcomes[1] = command.Outcome{Held: 5, Revision: 9}

	for id := range uint64(3) {
		g.spaces.put(command.SpaceLocks, &lease{id: id + 1, ttl: 10, renewal: 20, remaining: id, stays: id == 1})
		g.spaces.put(command.SpaceTable, &lease{id: id + 1, ttl: 11, renewal: 21, remaining: id, expiring: id == 1})
	}

	for i, key := range []string{"a", "b", "c\x00"} {
		g.spaces.set(uint64(i+1), &command.Operation{
			Op: command.OpSet, Space: command.SpaceLocks, Key: []byte(key), Value: []byte("v"), Lease: uint64(i), Changed: 7,
		})
	}
	g.spaces.keys[command.SpaceLocks].index = 0

	for i, o := range []command.Operation{
		{Key: []byte("a")}, {Key: []byte("a")}, {Key: []byte("b"), Lease: 3}, {Key: []byte("a")},
		{Op: command.OpDelete, Key: []byte("a")}, {Key: []byte("a")},
	} {
		o.Op = max(o.Op, command.OpSet)
		o.Space = command.SpaceBytes
		o.Value = []byte{byte(i)}
		if o.Op == command.OpSet {
			g.spaces.set(uint64(i+1), &o)
		} else {
			g.spaces.delete(uint64(i+1), &o)
		}
	}
	g.spaces.keys[command.SpaceBytes].index = 0
	// Drop the first events, so that the history also has to store versions that are older than its first event.
	g.spaces.history.forget(3)

	g.limits.KVQuota = 5
	g.sessions[originOf(77, 1)].outcomes[70_000] = command.Outcome{
		Refused: command.LeaseNotFound,
		Space:   command.SpaceBytes,
	}
	return g
}

// versionGroups returns group states, and the version of the snapshot format that each of them needs.
func versionGroups() (groups []groupState, versions []byte) {
	roles, limits, both := sampleGroup(), sampleGroup(), sampleGroup()
	for _, g := range []groupState{roles, both} {
		g.members.Members[0].Role = command.Learner
	}
	limits.limits.MaxValueSize = 1
	both.limits.MaxValueSize = command.MaxValue
	return []groupState{sampleGroup(), roles, limits, both, spacesGroup()},
		[]byte{snapshotVersion, snapshotRoles, snapshotLimits, snapshotLimits, SnapshotSections}
}

func sampleContent() map[string]string {
	r := rand.New(rand.NewPCG(1, 2))
	content := map[string]string{"": "", "large": string(make([]byte, 3<<20+5))}
	for i := range 3000 {
		content[fmt.Sprint("key ", i)] = string(make([]byte, r.IntN(200)))
	}
	return content
}

func TestSnapshotRoundTrip(t *testing.T) {
	for name, content := range map[string]map[string]string{"empty": {}, "full": sampleContent()} {
		raw := encode(t, content, sampleGroup())
		head, got, group, err := decode(raw)
		if err != nil {
			t.Fatalf("decoding the %s snapshot: %v", name, err)
		}
		if head != (snapshotHead{applied: 77, revision: 70, count: uint64(len(content)), hash: 0x1234}) ||
			!maps.Equal(got, content) {
			t.Errorf("the %s snapshot: got %+v and %d keys, want the head and the keys that were written", name, head, len(got))
		}
		if !reflect.DeepEqual(group, sampleGroup()) {
			t.Errorf("%s: the group's state changed", name)
		}
	}
}

func TestSnapshotVersions(t *testing.T) {
	groups, versions := versionGroups()
	for i, group := range groups {
		raw := encode(t, nil, group)
		_, _, got, err := decode(raw)
		if err != nil || raw[0] != versions[i] || diffGroups(got, group) != "" {
			t.Errorf("a state that needs version %d: got version %d, %v; want it read back unchanged", versions[i], raw[0], err)
		}
	}
}

func TestSnapshotDamage(t *testing.T) {
	group := groupState{
		members:  command.NewMembership([]command.Member{{Number: 1, ID: 5, Address: "a:1"}}),
		limits:   highLimits,
		sessions: map[uint64]*sessionState{9: newSessionState(5)},
	}
	group.sessions[9].admit(70, 3)
	raw := encode(t, map[string]string{"a": "1", "b": "22", "c": "333"}, group)

	for n := range raw {
		if _, _, _, err := decode(raw[:n]); !errors.Is(err, errSnapshotDamaged) {
			t.Fatalf("cut to %d of %d bytes: got %v, want errSnapshotDamaged", n, len(raw), err)
		}
	}

	for i := range raw {
		for bit := range 8 {
			bad := bytes.Clone(raw)
			bad[i] ^= 1 << bit
			var version *command.VersionError
			if _, _, _, err := decode(bad); !errors.Is(err, errSnapshotDamaged) && !(i == 0 && errors.As(err, &version)) {
				t.Fatalf("bit %d of byte %d flipped: got %v, want errSnapshotDamaged", bit, i, err)
			}
		}
	}

	if _, _, _, err := decode(append(bytes.Clone(raw), 0)); !errors.Is(err, errSnapshotDamaged) {
		t.Errorf("with a byte too many: got %v, want errSnapshotDamaged", err)
	}
}

func TestSnapshotInterrupted(t *testing.T) {
	var b bytes.Buffer
	stop := errors.New("stop")
	records := func(yield func(shm.Entry) bool) { yield(shm.Entry{Key: []byte("k")}) }
	err := writeSnapshot(&b, snapshotHead{count: 1}, records, noGroup(), func() error { return stop })
	if err != stop {
		t.Errorf("an interrupted snapshot: got %v, want %v", err, stop)
	}

	err = writeSnapshot(&b, snapshotHead{count: 2}, records, noGroup(), func() error { return nil })
	if err == nil {
		t.Error("a snapshot with a wrong count was written")
	}
}

// FuzzSnapshot corrects the checksum of its input, so that the rest of the decoder is reached.
func FuzzSnapshot(f *testing.F) {
	f.Add(encode(f, nil, noGroup()))
	groups, _ := versionGroups()
	for _, group := range groups {
		f.Add(encode(f, map[string]string{"a": "1", "": "x"}, group))
	}

	f.Fuzz(func(t *testing.T, b []byte) {
		if len(b) >= 8 {
			body := b[:len(b)-8]
			b = appendChecksum(bytes.Clone(body))
		}

		head, content, group, err := decode(b)
		if err != nil || uint64(len(content)) != head.count { // skip invalid input, and input with a duplicate key
			return
		}

		_, again, group2, err := decode(encode(t, content, group))
		if err != nil || !maps.Equal(content, again) || diffGroups(group, group2) != "" {
			t.Fatalf("encoding it again has changed it (%v)", err)
		}
	})
}

func appendChecksum(b []byte) []byte {
	return binary.LittleEndian.AppendUint64(b, xxhash.Sum64(b))
}

// BenchmarkSnapshot writes and restores a snapshot of 200,000 keys of 100 bytes.
func BenchmarkSnapshot(b *testing.B) {
	const keys = 200_000
	fill := func(path string) *Machine {
		w, err := shm.Create(shm.Options{Path: path})
		if err != nil {
			b.Fatal(err)
		}
		b.Cleanup(func() { w.Close() })
		m, _ := bareMachine(w, 9, 1)
		return m
	}

	dir := b.TempDir()
	m := fill(filepath.Join(dir, "a"))
	value := bytes.Repeat([]byte("v"), 100)
	for i := range keys {
		if err := m.w.Set(uint64(i+1), fmt.Appendf(nil, "key%d", i), value); err != nil {
			b.Fatal(err)
		}
	}
	m.w.Commit(keys)

	var raw bytes.Buffer
	b.Run("save", func(b *testing.B) {
		b.ReportAllocs()
		for b.Loop() {
			raw.Reset()
			state := m.PrepareSnapshot()
			if err := m.SaveSnapshot(state, &raw, nil); err != nil {
				b.Fatal(err)
			}
		}
		b.SetBytes(int64(raw.Len()))
	})

	b.Run("restore", func(b *testing.B) {
		into := fill(filepath.Join(dir, "b"))
		b.ReportAllocs()
		for b.Loop() {
			if err := into.RestoreSnapshot(bytes.NewReader(raw.Bytes()), nil); err != nil {
				b.Fatal(err)
			}
		}
		b.SetBytes(int64(raw.Len()))
	})
}
