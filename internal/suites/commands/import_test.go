package commands

import (
	"io"
	"maps"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/raftproxy/raftproxy/internal/api/admin"
	"github.com/raftproxy/raftproxy/internal/cli/tablefile"
	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/testing/e2e"
	"github.com/raftproxy/raftproxy/internal/testing/need"
)

// trickyRows are keys and values that are easily damaged in files.
var trickyRows = map[string]string{
	"": "", " ": " ", "key": "value", "value": "key", "sep=": "", "null": "null", `\.`: `\.`, `\N`: `\N`,
	"#": "# no comment", "-": "-",
	"windows": "a\r\nb\r\n", "mac": "a\rb\r", "newline": "\n", "newlines": "a\n\n\n", "tab": "\ta\t",
	"blanks": "  a  ", "empty": "",
	`"quoted"`: `"`, "quotes": `""",""`, "a,b;c\td": "1,2;3\t4", `back\slash`: `C:\temp\new`, "line\nend": "\\n",
	"escape": "\x1b[31m", "control": "\x01\x7f",
	"mark": "\ufeffa", "sign": "\ufffd", "separator": "\u2028\u2029\u0085", "ключ": "Grüße 🎉",
	strings.Repeat("🔑", 512): strings.Repeat("x", 200_000),
	"json":                   `{"key":"a","value":null}`, "html": "<a href='x'>&amp;</a>", "number": "1.50",
}

// TestRoundTrips checks that the keys and values in trickyRows survive every kind of export, followed by an import.
func TestRoundTrips(t *testing.T) {
	need.CI(t)
	t.Parallel()
	g := e2e.NewGroup(t, group.Options{Nodes: 1})
	node := g.Nodes()[0]
	client := node.Client()
	dir := t.TempDir()
	for key, value := range trickyRows {
		if err := client.Set(t.Context(), key, []byte(value)); err != nil {
			t.Fatalf("cannot set the key %q: %v", key, err)
		}
	}

	run := func(script string) {
		t.Helper()
		cmd := exec.CommandContext(t.Context(), "bash", "-ec", "set -o pipefail; "+script)
		cmd.Dir = dir
		cmd.Env = append(os.Environ(), e2e.PathVariable(), "RAFTPROXY_ADMIN="+node.Admin)
		if out, err := cmd.CombinedOutput(); err != nil {
			t.Errorf("the script %q failed: %v\n%s", script, err, out)
		}
	}

	content := func() map[string]string {
		got := map[string]string{}
		err := client.List(t.Context(), "", "", func(e admin.Entry) error { got[e.Key] = e.Value; return nil })
		if err != nil {
			t.Fatal(err)
		}
		return got
	}

	for _, write := range []string{
		"export file", "export --format csv file", "export --format csv | gzip >file", "list >file", "list --json >file",
		"backup file", "backup - | gzip >file",
	} {
		run("raftproxy " + write)
		for key := range trickyRows {
			if err := client.Delete(t.Context(), key); err != nil {
				t.Fatal(err)
			}
		}
		run("raftproxy import file")
		got := content()
		for _, key := range slices.Sorted(maps.Keys(trickyRows)) {
			if value, found := got[key]; !found || value != trickyRows[key] {
				t.Errorf("%s: %.40q has %.40q (%v), want %.40q", write, key, value, found, trickyRows[key])
			}
		}
		if len(got) != len(trickyRows) {
			t.Errorf("%s: %d keys, want %d", write, len(got), len(trickyRows))
		}
	}

	for _, key := range []string{"newline", "newlines", "windows", "empty", "blanks", "number"} {
		run("raftproxy get " + key + " >value; raftproxy set " + key + " - <value; raftproxy get --raw " + key +
			" | raftproxy set " + key + " -")
	}
	if got := content(); !maps.Equal(got, trickyRows) {
		t.Error("a value has changed by get and set")
	}
	run(`[ "$(raftproxy get number)" = 1.50 ]; raftproxy get number | { read -r line; [ "$line" = 1.50 ]; }; ` +
		`echo a >lines; raftproxy get number >>lines; [ "$(wc -l <lines)" = 2 ]`)

	run("raftproxy backup - | gzip >backup.gz")
	if err := node.Stop(); err != nil {
		t.Fatal(err)
	}
	if err := os.RemoveAll(node.DataDir()); err != nil {
		t.Fatal(err)
	}

	r := e2e.Run(t, nil, append([]string{"restore", filepath.Join(dir, "backup.gz")}, node.Args()[1:]...)...)
	if r.Code != 0 {
		t.Fatalf("restore of a compressed backup: got %+v, want exit code 0", r)
	}
	if err := node.Start(t.Context()); err != nil {
		t.Fatal(err)
	}
	e2e.WaitForOutput(t, node.URL(), "select count(*) from raftable()", strconv.Itoa(len(trickyRows)))
	if got := content(); !maps.Equal(got, trickyRows) {
		t.Error("the restored table differs from the original")
	}
}

// TestAmbiguousImport checks that a file that can be read in two ways is imported only after a flag has selected one of
// them.
func TestAmbiguousImport(t *testing.T) {
	need.CI(t)
	t.Parallel()
	node := e2e.NewGroup(t, group.Options{Nodes: 1}).Nodes()[0]
	file := filepath.Join(t.TempDir(), "file")
	for _, tc := range []struct{ content, asks, flag, set string }{
		{"Schlüssel;Wert\na;1\n", "line 1: this may be a header or an entry: use --header yes or --header no",
			"--header=yes", "1 key was set\n"},
		{"name,setting\na,1\n", "line 1: this may be a header or an entry: use --header yes or --header no",
			"--header=no", "2 keys were set\n"},
		{"key,value\na,1\nb,2\na,3\n", `line 4: the key "a" already occurs with another value`,
			"--all-rows", "3 keys were set\n"},
		{"key,value\na,1\nb,2\nTotal: 2 rows,\n", `line 4: "Total: 2 rows" may be a title, a total or a key without a value`,
			"--all-rows", "3 keys were set\n"},
		{"key,value\na,1\n# b,2\n", "line 3: it begins with #", "--comments=yes", "1 key was set\n"},
		{"a|1\n", "use --separator '|'", "--separator=|", "1 key was set\n"},
	} {
		if err := os.WriteFile(file, []byte(tc.content), 0o600); err != nil {
			t.Fatal(err)
		}
		r := e2e.Run(t, nil, "import", file, "--admin", node.Admin)
		if r.Code != 1 || r.Out != "0 keys were set\n" || !strings.Contains(r.ErrOut, tc.asks) {
			t.Errorf("%q: %+v, want %q", tc.content, r, tc.asks)
		}
		if r := e2e.Run(t, nil, "import", file, tc.flag, "--admin", node.Admin); r.Code != 0 || r.Out != tc.set {
			t.Errorf("%q with %s: %+v, want %q", tc.content, tc.flag, r, tc.set)
		}
	}

	r := e2e.Run(t, nil, "import", os.DevNull, "--admin", node.Admin)
	if r.Code != 0 || r.Out != "0 keys were set\n" || !strings.Contains(r.ErrOut, "the file is empty") {
		t.Errorf("an empty file: got %+v, want success with no keys and a warning", r)
	}
}

// TestFailedExport checks that an export that fails halfway marks its output, and that import refuses the output.
func TestFailedExport(t *testing.T) {
	t.Parallel()
	node := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", "application/json")
		_, _ = io.WriteString(w, `{"keys":[{"key":"a","value":"1"},{"key":"b","value":"2"},{"key":"c","val`)
	}))
	defer node.Close()
	env := []string{"RAFTPROXY_ADMIN=" + node.Listener.Addr().String()}
	file := filepath.Join(t.TempDir(), "file")
	for format, last := range map[string]string{"jsonl": `{"key":"b","value":"2"}`, "csv": "b,2"} {
		r := e2e.Run(t, env, "export", "--format", format)
		if r.Code != 1 || !strings.HasSuffix(r.Out, last+"\n"+tablefile.FailedExport) {
			t.Errorf("export as %s: got %+v, want exit code 1 and the failure mark after %s", format, r, last)
		}
		if err := os.WriteFile(file, []byte(r.Out), 0o600); err != nil {
			t.Fatal(err)
		}
		e2e.Run(t, env, "import", file).Check(t, 1, "0 keys were set\n", "line 3: the export that wrote this file failed")
	}
}

// TestExportAndImport checks leased keys, formulas, terminals, and formats that the name of a file indicates.
func TestExportAndImport(t *testing.T) {
	need.CI(t)
	t.Parallel()
	node := e2e.NewGroup(t, group.Options{Nodes: 1}).Nodes()[0]
	env := []string{"RAFTPROXY_ADMIN=" + node.Admin}
	dir := t.TempDir()

	expect := func(out, warning string, args ...string) {
		t.Helper()
		r := e2e.Run(t, env, args...)
		if r.Code != 0 || !strings.Contains(r.Out, out) || !strings.Contains(r.ErrOut, warning) {
			t.Errorf("%q: %+v, want %q and %q", args, r, out, warning)
		}
	}
	write := func(name, content string) string {
		t.Helper()
		name = filepath.Join(dir, name)
		if err := os.WriteFile(name, []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
		return name
	}
	lease := func() {
		t.Helper()
		if token := e2e.MustPsql(t, node.URL(), "select raftable_lease('leader', 'host-a', '1h')"); token == "" {
			t.Fatal("the key leader is not free")
		}
	}

	lease()
	expect("", "", "set", "#note", "=1+1")
	expect("", "", "set", "number", "-5")
	expect(`{"key":"leader","\u0076alue":"host-a"}`, "", "export")
	expect("leader,host-a\n", "cannot mark leases and expiring values (1 in", "export", "--format=csv")
	expect("\"#note\",=1+1\n", "as formulas (1 in", "export", "--format=csv")
	expect("\"#note\",'=1+1\nleader,host-a\nnumber,-5\n", "", "export", "--format=csv", "--escape-formulas")

	export, backup := filepath.Join(dir, "export"), filepath.Join(dir, "backup")
	expect("", "", "export", export)
	expect("", "", "backup", backup)
	for _, file := range []string{
		export,
		backup,
		write("etcd", `{"header":{},"kvs":[{"key":"bGVhZGVy","value":"YQ==","lease":5061661922243270917}]}`),
	} {
		expect("", "", "delete", "leader")
		expect("1 lease or expiring value was skipped", "", "import", file)
		lease()
	}
	expect("", "", "delete", "leader")
	expect("3 keys were set\n", "", "import", "--keep-leased", export)

	expect("1 key was set\n", "a .env file", "import", write("a.env", "export URL=postgres://db/shop?sslmode=require\n"))
	expect("1 key was set\n", "Java properties", "import", "--separator", "=",
		write("a.properties", `url=jdbc\:postgresql`))
	expect("URL\tpostgres://db/shop?sslmode=require\nleader\thost-a\nnumber\t-5\nurl\tjdbc:postgresql\n", "", "list")

	expect("", "", "set", "text", "a\u009b\u202eb")
	for _, format := range []string{"jsonl", "csv"} {
		expect("a\u009b\u202eb", "", "export", "--format", format)
		cmd := exec.CommandContext(t.Context(), "bash", "-c", `read -r; "$0" export --format "$1" --admin "$2"; read -r`,
			e2e.Program(), format, node.Admin)
		e2e.StartAtTerminal(t, cmd).TypeText(t, "\n", `a\u009b\u202eb`)
		if err := cmd.Process.Kill(); err != nil {
			t.Fatal(err)
		}
		_ = cmd.Wait() // the error only reports the kill
	}
}
