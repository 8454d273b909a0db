package main

import (
	"context"
	"os"
	"os/signal"
	"syscall"

	"github.com/raftproxy/raftproxy/internal/sandbox/demo"
)

type demoCmd struct {
	Nodes    int  `name:"nodes" default:"3" help:"Number of nodes, 1 to 9."`
	Replicas bool `name:"replicas" xor:"servers" help:"Start a primary and its standbys, to try a failover."`
	Patroni  bool `name:"patroni" xor:"servers" help:"Like --replicas, but Patroni promotes a standby automatically. This requires Patroni, but not etcd."`
}

// Run runs the demo. Its nodes run the same program.
func (c *demoCmd) Run(s streams) error {
	if c.Nodes < 1 || c.Nodes > demo.MaxNodes {
		return usage("nodes: out of range. Choose a number from 1 to 9")
	}
	if (c.Replicas || c.Patroni) && c.Nodes < 2 {
		return usage("nodes: a standby needs a second node. Use --nodes 2 to 9")
	}

	self, err := os.Executable()
	if err != nil {
		return err
	}

	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGINT, syscall.SIGTERM, syscall.SIGHUP)
	defer stop()
	return demo.Run(ctx, demo.Options{Binary: self, Nodes: c.Nodes, Replicas: c.Replicas, Patroni: c.Patroni, Out: s.out})
}
