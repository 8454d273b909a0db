package commands

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"github.com/raftproxy/raftproxy/internal/testing/e2e"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/poll"
)

// recipeHost is a directory with a node's admin socket, and with the programs and files of an example in the manual.
type recipeHost struct {
	t           *testing.T
	dir, socket string
	stopNode    func()
}

func newRecipeHost(t *testing.T) *recipeHost {
	t.Helper()
	dir := t.TempDir()
	h := &recipeHost{t: t, dir: dir, socket: filepath.Join(dir, "admin")}
	node := background(t, e2e.Program(), socketNode(t, dir, "--admin="+h.socket)...)
	h.stopNode = func() { endWith(node, syscall.SIGKILL) }
	h.raftproxy(awaitNode...)
	return h
}

// raftproxy runs a command that must succeed.
func (h *recipeHost) raftproxy(args ...string) {
	h.t.Helper()
	if r := e2e.Run(h.t, []string{"RAFTPROXY_ADMIN=" + h.socket}, args...); r.Code != 0 {
		h.t.Fatalf("%v: got %+v, want exit code 0", args, r)
	}
}

// shell returns the arguments of an sh that runs a script in the directory, and prefers the programs there.
func (h *recipeHost) shell(script string) []string {
	_, path, _ := strings.Cut(e2e.PathVariable(), "=")
	return []string{"-c", fmt.Sprintf("cd '%s'; export PATH=$PWD:'%s'; %s", h.dir, path, script)}
}

func (h *recipeHost) write(name, text string) {
	h.t.Helper()
	// A shell writes the file. If this process did, a parallel test's child could inherit the open file, and running the
	// file would fail with ETXTBSY.
	e2e.RunBinary(h.t, "sh", nil, "-c", `printf %s "$1" >"$0" && chmod +x "$0"`, filepath.Join(h.dir, name), text).
		Check(h.t, 0, "", "")
}

// read returns the content of a file, or "" if it is missing.
func (h *recipeHost) read(name string) string {
	text, _ := os.ReadFile(filepath.Join(h.dir, name))
	return string(text)
}

// fromManual returns the first group of a pattern in a page.
func fromManual(t *testing.T, page, pattern string) string {
	t.Helper()
	text, err := os.ReadFile("../../../docs/" + page)
	match := regexp.MustCompile(pattern).FindSubmatch(text)
	if match == nil {
		t.Fatalf("%s does not match %s (%v)", page, pattern, err)
	}
	return string(match[1])
}

// TestCronLine runs the manual's cron line three times in a row, as three machines would. The job must run once. Cron
// mails any output, so only a failure may print something.
func TestCronLine(t *testing.T) {
	need.CI(t)
	t.Parallel()
	need.Program(t, "curl")
	h := newRecipeHost(t)
	h.write("runuser", "#!/bin/sh\nshift 3\nexec \"$@\"\n")
	h.write("report", "#!/bin/sh\necho ran >>runs\n")

	line := fromManual(t, "reference/cli.md", `(?m)^0 3 \* \* \* root (.*)$`)
	if strings.Count(line, "%") != strings.Count(line, `\%`) {
		t.Fatalf("cron ends the command at a %% without a backslash: %s", line)
	}
	line = strings.NewReplacer(`\%`, "%", "/run/raftproxy/admin.sock", h.socket, "/srv/app", h.dir).Replace(line)
	cron := func() e2e.Result { return e2e.RunBinary(t, "sh", []string{"no_proxy=*"}, h.shell(line)...) }
	wantMail := func(words string) {
		t.Helper()
		if r := cron(); r.Code == 0 || !strings.Contains(r.Out+r.ErrOut, words) {
			t.Errorf("got %+v, want a failure with %q", r, words)
		}
	}

	for range 3 {
		cron().Check(t, 0, "", "")
	}

	h.raftproxy("delete", "started/report")
	h.raftproxy("set", "filler", strings.Repeat("x", 100_000))
	h.raftproxy("config", "set", "quota", "64KiB", "--yes")
	wantMail("53400")
	h.stopNode()
	wantMail("cannot claim")

	if runs := h.read("runs"); runs != "ran\n" {
		t.Errorf("the job has printed %q, want one run", runs)
	}
}

// TestRenderRecipe runs the manual's script that renders a file and reloads a service, and restarts the watch as
// systemd would.
func TestRenderRecipe(t *testing.T) {
	need.CI(t)
	t.Parallel()
	need.Program(t, "jq")
	h := newRecipeHost(t)
	script := fromManual(t, "recipes.md", "(?s)```sh\n(#!/bin/bash\n.*?)```")
	h.write("render-app", strings.ReplaceAll(script, "/etc/app", h.dir))
	h.write("systemctl", "#!/bin/sh\n[ ! -e broken ] && echo \"$@\" >>reloads\n")
	h.write("logged", "#!/bin/sh\ntee line | render-app && cat line >>handled\n")
	watch := fromManual(t, "recipes.md", `(?m)^ExecStart=(.*)/usr/local/bin/render-app$`) + "logged --admin " + h.socket

	await := func(line string, keys, reloads int) {
		t.Helper()
		poll.For(t, "the script has handled "+line, func() error {
			if handled := h.read("handled"); !strings.Contains(handled, line) {
				return fmt.Errorf("it has handled %q", handled)
			}
			return nil
		})
		var settings map[string]string
		if err := json.Unmarshal([]byte(h.read("settings.json")), &settings); err != nil || len(settings) != keys {
			t.Fatalf("the file has %d keys (%v), want %d", len(settings), err, keys)
		}
		if got := strings.Count(h.read("reloads"), "reload app\n"); got != reloads {
			t.Fatalf("got %d reloads, want %d", got, reloads)
		}
	}
	wantFailure := func(scriptsNode string) {
		t.Helper()
		if r := e2e.RunBinary(t, "sh", []string{"RAFTPROXY_ADMIN=" + scriptsNode}, h.shell("exec "+watch)...); r.Code != 1 {
			t.Fatalf("got %+v, want the failed script to end the watch with exit code 1", r)
		}
	}
	start := h.shell("RAFTPROXY_ADMIN=" + h.socket + " exec " + watch)

	h.write("settings.json", "{}")
	file := filepath.Join(h.dir, "settings.json")
	if err := os.Chmod(file, 0o600); err != nil {
		t.Fatal(err)
	}
	h.raftproxy("set", "app/first", "1")
	running := background(t, "sh", start...)
	await(`"lost":true}`, 1, 1)

	var entries strings.Builder
	for i := range 300 {
		fmt.Fprintf(&entries, `{"key":"app/%03d","value":"v"}`+"\n", i)
	}
	h.write("keys.jsonl", entries.String())
	h.raftproxy("import", filepath.Join(h.dir, "keys.jsonl"))
	await(`"app/299"`, 301, 2)
	endWith(running, syscall.SIGTERM)

	// A change while no watch is running must survive a failed render and a failed reload.
	h.raftproxy("set", "app/last", "1")
	before := h.read("settings.json")
	wantFailure(filepath.Join(h.dir, "none"))
	if after := h.read("settings.json"); after != before {
		t.Fatalf("a failed render has replaced the file with %q", after)
	}
	h.write("broken", "")
	wantFailure(h.socket)

	if err := errors.Join(os.Remove(h.dir+"/broken"), os.Remove(h.dir+"/handled")); err != nil {
		t.Fatal(err)
	}
	background(t, "sh", start...)
	await(`"lost":true}`, 302, 3)
	if info, err := os.Stat(file); err != nil || info.Mode() != 0o600 {
		t.Errorf("the file is no longer private: %v, %v", info, err)
	}
}
