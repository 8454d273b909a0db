package main

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"strings"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
)

// incr measures the rate at which Django's cache can count on one key, through a follower of three nodes.
func incr(ctx context.Context, t *trial) error {
	g, err := t.start(ctx, group.Options{Nodes: 3, OneServer: true})
	if err != nil {
		return err
	}
	leader, err := g.Leader(ctx)
	if err != nil {
		return err
	}

	t.row("PROCESSES\tTHREADS IN EACH\tCALLS PER SECOND\tFAILED CALLS")
	for _, clients := range [][2]string{{"1", "32"}, {"8", "4"}, {"32", "1"}, {"64", "1"}} {
		for range t.rounds {
			cmd := exec.CommandContext(ctx, storeTools+"/python/bin/python", "bench/measure/incr.py",
				g.After(leader).URL(), clients[0], clients[1])
			cmd.Env = append(os.Environ(), "PYTHONPATH=client/django", "PYTHONDONTWRITEBYTECODE=1")
			out, err := cmd.CombinedOutput()
			if err != nil {
				return fmt.Errorf("%w: %s", err, out)
			}
			t.row("%s\t%s\t%s", clients[0], clients[1], strings.TrimSpace(string(out)))
		}
	}
	return nil
}
