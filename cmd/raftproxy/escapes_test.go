package main

import (
	"os"
	"os/exec"
	"strings"
	"testing"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
)

// TestTextStaysText: a terminal gets no control characters of a value, and a pipe gets its exact bytes.
func TestTextStaysText(t *testing.T) {
	t.Parallel()
	env := []string{"RAFTPROXY_ADMIN=" + newGroup(t, group.Options{Nodes: 1}).Nodes()[0].Admin}
	const value = "\x1b[2K\u009b\u202eend"
	runProgram(t, env, "set", "k", value).check(t, 0, "", "")
	runProgram(t, env, "get", "k").check(t, 0, value+"\n", "")
	runProgram(t, env, "list").check(t, 0, "k\t"+value+"\n", "")
	for _, args := range []string{"get k", "get --raw k", "get --json k", "list", "list --json"} {
		cmd := exec.CommandContext(t.Context(), binary, strings.Fields(args)...)
		cmd.Env = append(os.Environ(), env...)
		startAtTerminal(t, cmd).waitForText(t, `\u001b[2K\u009b\u202eend`)
		if err := cmd.Wait(); err != nil {
			t.Errorf("%s: %v", args, err)
		}
	}
}
