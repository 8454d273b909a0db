package upgrade

import (
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/testing/e2e"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/poll"
	"github.com/raftproxy/raftproxy/internal/testing/program"
)

// TestExpiringValuesWithRelease checks that expiring values, try-locks and tickets work through the only upgraded node
// of a group whose leader runs the last release. That release must also be able to restore the upgraded node's backup.
func TestExpiringValuesWithRelease(t *testing.T) {
	need.CI(t)
	t.Parallel()
	release := program.Earlier(t, earlierVersions(t, "release")[0])
	g := e2e.NewGroup(t, group.Options{Nodes: 3, Binary: release, Args: e2e.PatientSets})
	upgraded, old := g.Nodes()[0], g.Nodes()[1]
	if err := upgraded.Stop(); err != nil {
		t.Fatal(err)
	}
	upgraded.Binary = e2e.Program()
	if err := errors.Join(upgraded.Start(t.Context()), upgraded.WaitReady(t.Context())); err != nil {
		t.Fatal(err)
	}
	poll.For(t, "the release leads", func() error {
		if r := e2e.Run(t, nil, "members", "lead", strconv.FormatUint(old.ID, 10), "--admin", old.Admin); r.Code != 0 {
			return errors.New(r.ErrOut)
		}
		return nil
	})

	// The key "session" first gets a TTL of 2 s, and then one of an hour. "brief" and "code" get a TTL of 2 s after
	// that. So once those two have expired, "session" can only still exist if its second TTL has replaced the first.
	e2e.WaitForOutput(t, upgraded.URL(), "SELECT raftable_expiring('session', 'old', '2s')", "")
	e2e.MustPsql(t, upgraded.URL(), "SELECT raftable_expiring('session', 'new', '1 hour'), raftable('flag', 'on')")
	e2e.WaitForOutput(t, upgraded.URL(), "SELECT raftable_cas('webhook', NULL, 'seen', '1 hour')", "t")
	e2e.MustPsql(t, upgraded.URL(),
		"SELECT raftable_expiring('brief', 'v', '2s'); SELECT raftable_cas('code', NULL, 'v', '2s')")
	const table = "SELECT string_agg(key || '=' || value, ' ' ORDER BY key) FROM raftable()"
	const lasting = "flag=on session=new webhook=seen"
	for _, n := range g.Nodes() {
		e2e.WaitForOutput(t, n.URL(), table, lasting)
	}
	e2e.WantSameTable(t, g)

	checkTryLock(t, upgraded, old)
	checkTickets(t, g, upgraded)

	backup := filepath.Join(t.TempDir(), "backup")
	if r := e2e.Run(t, nil, "backup", backup, "--admin", upgraded.Admin); r.Code != 0 {
		t.Fatalf("the backup failed: %+v", r)
	}
	restored, _ := restoreWith(t, release, backup)
	e2e.WaitForOutput(t, restored.URL(), table, lasting)
	e2e.WaitForOutput(t, restored.URL(),
		"SELECT string_agg(key, ' ' ORDER BY key) FROM raftable_changes() WHERE token IS NOT NULL", "session webhook")
}

// checkTickets checks that the release applies the commands of tickets, including those of writes that have to wait.
func checkTickets(t *testing.T, g *group.Group, upgraded *group.Node) {
	t.Helper()
	var done []<-chan error
	for range 8 {
		done = append(done, e2e.ConnectTo(t, upgraded.URL()).Start(
			"SELECT raftable_expiring_on_commit('shared', 'v', '1h'), raftable_on_commit('shared', NULL)"))
	}
	for _, result := range done {
		if err := <-result; err != nil {
			t.Error(err)
		}
	}
	e2e.WantSameTable(t, g)
}

// checkTryLock checks that raftable_try_lock on one node and raftable_lock on another exclude each other. Each node has
// its own PostgreSQL server, so only the Raft group can provide the exclusion.
func checkTryLock(t *testing.T, trying, locking *group.Node) {
	t.Helper()
	const try = "SELECT raftable_try_lock('job') IS NOT NULL"
	a, b := e2e.ConnectTo(t, trying.URL()), e2e.ConnectTo(t, locking.URL())
	b.Run("BEGIN")
	b.Run("SELECT raftable_lock('job')")
	a.Run("BEGIN")
	if got := a.Run(try); got != "f" {
		t.Fatalf("a try of a held lock returned %q, want f", got)
	}

	b.Run("COMMIT")
	poll.For(t, "a try in the same transaction acquires the released lock", func() error {
		if a.Run(try) != "t" {
			return errors.New("it returns NULL")
		}
		return nil
	})

	b.Run("BEGIN")
	_, err := b.Try("SELECT raftable_lock('job', 0)")
	e2e.WantCode(t, err, "55P03")
	b.Run("ROLLBACK")
	a.Run("COMMIT")
}

// TestRestoreCountsDroppedKeys checks that restore reports how many keys it drops because the backup lacks their
// leases. The backup was written by build c31d17d7 while its expiring values were being renewed.
func TestRestoreCountsDroppedKeys(t *testing.T) {
	need.CI(t)
	t.Parallel()
	n, out := restoreWith(t, e2e.Program(), "testdata/missing-leases.backup.gz")
	for _, want := range []string{"340 of the backup's 501 keys will not be restored", "a new group with 161 keys"} {
		if !strings.Contains(out, want) {
			t.Errorf("restore prints %q, want %q", out, want)
		}
	}
	e2e.WaitForOutput(t, n.URL(), "SELECT count(*) FROM raftable()", "161")
}

// restoreWith restores a backup into a one-node group, using the given raftproxy binary. It returns the started node
// and the output of the restore command.
func restoreWith(t *testing.T, binary, backup string) (*group.Node, string) {
	t.Helper()
	n := e2e.NewGroup(t, group.Options{Nodes: 1, Binary: binary}).Nodes()[0]
	if err := errors.Join(n.Stop(), os.RemoveAll(n.DataDir())); err != nil {
		t.Fatal(err)
	}
	restore := exec.CommandContext(t.Context(), binary, append([]string{"restore", backup}, n.Args()[1:]...)...)
	out, err := restore.CombinedOutput()
	if err != nil {
		t.Fatalf("the restore failed: %v: %s", err, out)
	}
	if err := n.Start(t.Context()); err != nil {
		t.Fatal(err)
	}
	return n, string(out)
}
