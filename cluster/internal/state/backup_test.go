package state

import (
	"bytes"
	"fmt"
	"io"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/raftproxy/raftproxy/cluster/internal/command"
	"github.com/raftproxy/raftproxy/cluster/internal/raft"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/shm"
)

// takeBackup takes a backup, and returns its index and everything that a restore would read from it.
func takeBackup(t *testing.T, m *machine) (index uint64, content string) {
	var raw bytes.Buffer
	if err := m.WriteBackup(&raw, t.Context().Err); err != nil {
		t.Error(err)
		return 0, ""
	}

	// The error can be ignored here, because ReadBackup returns it too.
	_, head, _ := newSnapshotReader(bytes.NewReader(raw.Bytes()))
	var rows []string
	b, err := ReadBackup(&raw, func(e shm.Entry) error {
		rows = append(rows, fmt.Sprintf("%s=%s %v", e.Key, e.Value, e.Note))
		return nil
	})
	if err != nil || b.Dropped > 0 {
		t.Errorf("the backup of entry %d is %+v, %v; want a lease for each key", head.applied, b, err)
		return 0, ""
	}
	slices.Sort(rows)
	return head.applied, fmt.Sprint(strings.Join(rows, "\n"), b.Revision, b.Limits, b.Grants(), b.OtherKeys())
}

// readHook calls a function before each read.
type readHook struct {
	io.Reader
	before func()
}

func (r readHook) Read(b []byte) (int, error) {
	r.before()
	return r.Reader.Read(b[:min(len(b), 1000)])
}

// TestBackupsDuringWrites begins backups while a machine applies random commands of all kinds and loads snapshots. Each
// backup must equal the backup of an idle model at the same index.
func TestBackupsDuringWrites(t *testing.T) {
	seed := need.Seed(t)
	synctest.Test(t, func(t *testing.T) {
		model, m := newMachine(t, 1, 1), newMachine(t, 1, 1)
		log := &randomLog{Rand: rand.New(rand.NewPCG(seed, 0)), of: model}
		want := map[uint64]string{}
		noteModel := func() { _, want[model.index] = takeBackup(t, model) }
		noteModel()

		backups := 0
		beginBackup := func() {
			backups++
			go func() {
				if index, got := takeBackup(t, m); got != want[index] {
					t.Errorf("the backup of entry %d has\n%.2000s\nwant\n%.2000s", index, got, want[index])
				}
			}()
			synctest.Wait()
		}
		m.put = func(index uint64, o *command.Operation) error {
			beginBackup()
			return m.putOnce(index, o)
		}

		for backups < 200 && !t.Failed() {
			var batch []raft.Entry
			for range 1 + log.IntN(5) {
				model.index++
				batch = append(batch, raft.Entry{Index: model.index, Cmd: log.next()})
				model.Apply(batch[len(batch)-1:])
				noteModel()
			}

			if log.IntN(20) > 0 {
				m.Apply(batch)
			} else if err := m.restore(readHook{bytes.NewReader(model.snapshot()), beginBackup}, nil); err != nil {
				t.Error(err)
			}
			synctest.Wait()
		}
	})
}

func TestWritesDoNotWaitForBackup(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newMachine(t, 1, 1)
		unread, w := io.Pipe()
		defer unread.Close()
		go func() { _ = m.WriteBackup(w, t.Context().Err) }()
		synctest.Wait()

		m.feed(set(1, 1, 1, "k", "v"))
		m.wantContent(map[string]string{"k": "v"})
	})
}

func TestBackupWhileWaitingForMemory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newMachine(t, 1, 1)
		defer m.Stop()
		m.feed(set(1, 1, 1, "k", "old"))
		m.put = func(uint64, *command.Operation) error { return shm.ErrNoSpace }
		go m.feed(set(1, 1, 2, "k", "new"))
		synctest.Wait()

		if _, content := takeBackup(t, m); !strings.HasPrefix(content, "k=old") {
			t.Errorf("the backup has %s, want the old value", content)
		}
	})
}
