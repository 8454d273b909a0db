package main

import (
	"context"
	"fmt"
	"os/exec"
	"strings"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
)

// keyv measures the bulk calls of the store for Keyv, through a follower of three nodes.
func keyv(ctx context.Context, t *trial) error {
	g, err := t.start(ctx, group.Options{Nodes: 3, OneServer: true})
	if err != nil {
		return err
	}
	leader, err := g.Leader(ctx)
	if err != nil {
		return err
	}
	script, err := t.installForNode("bench/measure/keyv.mjs")
	if err != nil {
		return err
	}

	t.row("CALL\tMS")
	for range t.rounds {
		out, err := exec.CommandContext(ctx, "node", script, g.After(leader).URL()).CombinedOutput()
		if err != nil {
			return fmt.Errorf("%w: %s", err, out)
		}
		t.row("%s", strings.TrimSpace(string(out)))
	}
	return nil
}
