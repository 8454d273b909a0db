package main

import (
	"os/exec"
	"strings"
	"testing"

	"github.com/raftproxy/raftproxy/internal/config"
	"github.com/raftproxy/raftproxy/internal/testing/need"
)

// TestManual checks that the manual page has all commands and settings, and that groff can format it.
func TestManual(t *testing.T) {
	t.Parallel()
	page := runProgram(t, nil, "manual")
	page.check(t, 0, page.out, "")
	for _, s := range config.All() {
		if want := "--" + s.Name + ` ", " ` + s.Env; !strings.Contains(strings.ReplaceAll(page.out, `\-`, "-"), want) {
			t.Errorf("it lacks %s", want)
		}
	}
	for _, command := range candidates(commandLine(t), []string{""}) {
		if !strings.Contains(page.out, ".SS raftproxy "+strings.ReplaceAll(command, "-", `\-`)) {
			t.Errorf("it lacks the command %s", command)
		}
	}
	need.Program(t, "groff")
	groff := exec.CommandContext(t.Context(), "groff", "-man", "-ww", "-z", "-Kutf8")
	groff.Stdin = strings.NewReader(page.out)
	if out, err := groff.CombinedOutput(); err != nil || len(out) > 0 {
		t.Errorf("groff: %v: %s", err, out)
	}
}
