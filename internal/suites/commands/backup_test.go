package commands

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/raftproxy/raftproxy/cluster"
	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/testing/e2e"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/poll"
)

// TestBackup checks that a table can be moved to another group, both with a backup and with exported files of either
// format.
func TestBackup(t *testing.T) {
	need.CI(t)
	t.Parallel()
	g := e2e.NewGroup(t, group.Options{Nodes: 1})
	old := g.Nodes()[0]
	dir := t.TempDir()

	lines := filepath.Join(dir, "lines")
	var b strings.Builder
	for i := range 12000 {
		fmt.Fprintf(&b, "{\"key\":\"app/%05d\",\"value\":\"line\\n%d, \\\"ключ\\\"\"}\n", i, i)
	}
	b.WriteString("{\"key\":\"app/00000\",\"value\":null}\n")
	if err := os.WriteFile(lines, []byte(b.String()), 0o600); err != nil {
		t.Fatal(err)
	}

	file := filepath.Join(dir, "backup")
	for _, step := range [][]string{
		{"import " + lines + " --admin " + old.Admin, "12000 keys were set, and 1 deleted\n"},
		{"backup " + file + " --admin " + old.Admin, file + " has 11999 keys, as of revision "},
		{"set after v --admin " + old.Admin, ""},
		{"export " + filepath.Join(dir, "csv") + " --format csv --prefix app/ --admin " + old.Admin, ""},
	} {
		if r := e2e.Run(t, nil, strings.Fields(step[0])...); r.Code != 0 || !strings.HasPrefix(r.Out, step[1]) {
			t.Fatalf("%s: got %+v, want exit code 0 and output that begins with %q", step[0], r, step[1])
		}
	}

	for _, name := range []string{file, filepath.Join(dir, "csv")} {
		if info, err := os.Stat(name); err != nil || info.Mode().Perm() != 0o600 {
			t.Errorf("%s: got %v, %v; want the mode 0600", name, info, err)
		}
	}

	r := e2e.Run(t, nil, "backup", "-", "--admin", old.Admin)
	if r.Code != 0 || !strings.HasPrefix(r.ErrOut, "the backup has 12000 keys") {
		t.Errorf("backup to standard output: got exit code %d and %q, want 0 and 12000 keys", r.Code, r.ErrOut)
	} else if info, err := cluster.CheckBackup(strings.NewReader(r.Out)); err != nil || info.Keys != 12000 {
		t.Errorf("check of the backup: got %+v, %v; want 12000 keys", info, err)
	}
	content := e2e.MustPsql(t, old.URL(),
		"select count(*), md5(string_agg(key || value, '|')) from raftable() where key like 'app/%'")

	if r := e2e.Run(t, nil, append([]string{"restore", file}, old.Args()[1:]...)...); r.Code == 0 {
		t.Errorf("a backup was restored under a running node: %+v", r)
	}
	if err := old.Stop(); err != nil {
		t.Fatal(err)
	}
	if r := e2e.Run(t, nil, append([]string{"restore", file}, old.Args()[1:]...)...); r.Code == 0 ||
		!strings.Contains(r.ErrOut, "belongs to a group") {
		t.Errorf("a backup was restored into a directory in use: %+v", r)
	}

	if err := os.RemoveAll(old.DataDir()); err != nil {
		t.Fatal(err)
	}
	damaged := filepath.Join(dir, "damaged")
	whole, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	whole[len(whole)/2]++
	if err := os.WriteFile(damaged, whole, 0o600); err != nil {
		t.Fatal(err)
	}
	if r := e2e.Run(t, nil, append([]string{"restore", damaged}, old.Args()[1:]...)...); r.Code == 0 ||
		!strings.Contains(r.ErrOut, "damaged") {
		t.Errorf("restore of a damaged backup: got %+v, want a refusal", r)
	}

	if r := e2e.Run(t, nil, append([]string{"restore", file, "--json"}, old.Args()[1:]...)...); r.Code != 0 ||
		!strings.HasPrefix(r.Out, "{\n  \"keys\": 11999,\n  \"revision\": ") {
		t.Fatalf("restore --json: got %+v, want exit code 0 and 11999 keys", r)
	}

	if err := old.Start(t.Context()); err != nil {
		t.Fatal(err)
	}
	e2e.WaitForOutput(t, old.URL(),
		"select count(*), md5(string_agg(key || value, '|')) from raftable() where key like 'app/%'", content)
	got := e2e.MustPsql(t, old.URL(), "select raftable('after') is null; select raftable('app/00001', null)")
	if got != "t\n" {
		t.Errorf("a key that was set after the backup: IS NULL returns %q, want t", got)
	}

	if r := e2e.Run(t, nil, "import", filepath.Join(dir, "csv"), "--format", "csv", "--json",
		"--admin", old.Admin); r.Code != 0 || r.Out != "{\n  \"set\": 11999,\n  \"deleted\": 0\n}\n" {
		t.Errorf("import of the CSV file: got %+v, want 11999 keys set and none deleted", r)
	}
	e2e.WaitForOutput(t, old.URL(),
		"select count(*), md5(string_agg(key || value, '|')) from raftable() where key like 'app/%'", content)
}

// TestBackupInterrupted checks that no file is left if a command is interrupted while it writes.
func TestBackupInterrupted(t *testing.T) {
	node := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_, _ = io.WriteString(w, `{"keys":[`)
		_ = http.NewResponseController(w).Flush()
		<-r.Context().Done()
	}))
	defer node.Close()

	for _, command := range []string{"backup", "export"} {
		dir := t.TempDir()
		cmd := exec.Command(e2e.Program(), command, filepath.Join(dir, "file"), "--admin", node.Listener.Addr().String())
		var said bytes.Buffer
		cmd.Stderr = &said
		if err := cmd.Start(); err != nil {
			t.Fatal(err)
		}

		poll.For(t, "the file exists", func() error {
			_, err := os.Stat(filepath.Join(dir, "file.part"))
			return err
		})
		_ = cmd.Process.Signal(syscall.SIGTERM)
		_ = cmd.Wait()

		left, err := os.ReadDir(dir)
		if err != nil || len(left) > 0 || cmd.ProcessState.ExitCode() != 1 ||
			said.String() != "raftproxy: interrupted\n" {
			t.Errorf("interrupted %s: got files %v (%v), %v and %q; want no files, exit code 1 and \"interrupted\"",
				command, left, err, cmd.ProcessState, &said)
		}
	}
}

// TestCtrlC checks that a command that is interrupted while it waits says whether it may have changed something, and
// that a shell sees the signal.
func TestCtrlC(t *testing.T) {
	asked := make(chan struct{})
	node := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		// Read the body, or the server would not notice when the connection closes.
		_, _ = io.Copy(io.Discard, r.Body)
		asked <- struct{}{}
		<-r.Context().Done()
	}))
	defer node.Close()

	for command, want := range map[string]string{
		"set k v": "raftproxy: interrupted: the outcome is unknown, and it is safe to try again\n",
		"get k":   "raftproxy: interrupted\n",
	} {
		cmd := exec.Command(e2e.Program(), append(strings.Fields(command), "--admin", node.Listener.Addr().String())...)
		var said bytes.Buffer
		cmd.Stderr = &said
		if err := cmd.Start(); err != nil {
			t.Fatal(err)
		}

		<-asked
		_ = cmd.Process.Signal(syscall.SIGINT)
		_ = cmd.Wait()
		if how := cmd.ProcessState.Sys().(syscall.WaitStatus); how.Signal() != syscall.SIGINT || said.String() != want {
			t.Errorf("%s: got %v and %q, want SIGINT and %q", command, cmd.ProcessState, &said, want)
		}
	}
}

// TestRestorePausesPatroni restores a backup that contains a Patroni cluster's keys. The restore command must set that
// cluster's pause flag and tell the operator so. With --exact, it must leave the keys unchanged.
func TestRestorePausesPatroni(t *testing.T) {
	need.CI(t)
	t.Parallel()
	n := e2e.NewGroup(t, group.Options{Nodes: 1, Etcd: true}).Nodes()[0]
	file := filepath.Join(t.TempDir(), "backup")

	call := func(method, key, value string) (found struct{ Kvs []struct{ Value []byte } }) {
		poll.For(t, method+" "+key, func() error {
			body, _ := json.Marshal(map[string][]byte{"key": []byte("/db/main/" + key), "value": []byte(value)})
			r, err := http.Post("http://"+n.Etcd+"/v3/kv/"+method, "application/json", bytes.NewReader(body))
			if err != nil {
				return err
			}
			defer func() { _ = r.Body.Close() }()
			if r.StatusCode != http.StatusOK {
				return errors.New(r.Status)
			}
			return json.NewDecoder(r.Body).Decode(&found)
		})
		return found
	}

	call("put", "initialize", "7300000000000000001")
	call("put", "config", `{"ttl":30}`)
	if r := e2e.Run(t, nil, "backup", file, "--admin", n.Admin); r.Code != 0 {
		t.Fatalf("backup: got %+v, want exit code 0", r)
	}

	for flag, want := range map[string]string{"--json": `{"pause":true,"ttl":30}`, "--exact": `{"ttl":30}`} {
		if err := errors.Join(n.Stop(), os.RemoveAll(n.DataDir())); err != nil {
			t.Fatal(err)
		}
		r := e2e.Run(t, nil, append([]string{"restore", file, flag}, n.Args()[1:]...)...)
		advises := strings.Contains(r.ErrOut, "/db/main is paused") && strings.Contains(r.ErrOut, "patronictl resume") &&
			strings.Contains(r.ErrOut, "patroni.dynamic.json") && strings.Contains(r.ErrOut, "pg_last_wal_replay_lsn") &&
			strings.Contains(r.ErrOut, "pg_wal/*.history")
		if !strings.Contains(r.ErrOut, "sessions that have ended can be valid again") {
			t.Errorf("restore %s does not warn of ended sessions: %+v", flag, r)
		}
		if r.Code != 0 || advises == (flag == "--exact") {
			t.Fatalf("restore %s: got %+v, want exit code 0, and advice on the pause unless it is exact", flag, r)
		}

		if err := n.Start(t.Context()); err != nil {
			t.Fatal(err)
		}
		if got := call("range", "config", "").Kvs; len(got) != 1 || string(got[0].Value) != want {
			t.Errorf("%s: the configuration is %s, want %s", flag, got, want)
		}
	}
}
