package main

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"text/tabwriter"

	"github.com/raftproxy/raftproxy/internal/api/admin"
	"github.com/raftproxy/raftproxy/internal/config"
)

type groupConfigCmd struct {
	Get groupConfigGetCmd `cmd:"" help:"Print the limits of the group, or one of them."`
	Set groupConfigSetCmd `cmd:"" help:"Change a limit of the whole group."`
}

type groupConfigGetCmd struct {
	endpoint `embed:""`
	JSON     bool   `name:"json" help:"Print JSON, with sizes in bytes."`
	Name     string `arg:"" optional:"" enum:",${limits}" default:"" help:"One of ${limits}. Default: all limits."`
}

// Run prints the limits.
func (c *groupConfigGetCmd) Run(s streams) error {
	return c.withClient(func(ctx context.Context, a *admin.Client) error {
		limits, err := a.Limits(ctx)
		if err != nil {
			return err
		}
		if c.Name != "" {
			limits = map[string]int64{c.Name: limits[c.Name]}
		}

		if c.JSON {
			return writeJSON(s.out, limits)
		}
		if c.Name != "" {
			_, err = fmt.Fprintln(s.out, config.Size(limits[c.Name]))
			return err
		}

		t := tabwriter.NewWriter(s.out, 0, 0, 2, ' ', 0)
		for _, name := range slices.Sorted(maps.Keys(limits)) {
			_, _ = fmt.Fprintf(t, "%s\t%v\n", name, config.Size(limits[name]))
		}
		return t.Flush()
	})
}

type groupConfigSetCmd struct {
	endpoint `embed:""`
	Yes      bool        `name:"yes" help:"Set the quota even if the keys already exceed it."`
	Name     string      `arg:"" enum:"${limits}" help:"quota: the maximum size of the table, which is the total size of all keys and values, plus 64 bytes for each key. max-value-size: the maximum size of a value, at most 64MiB. etcd-quota: the maximum size of the keys of the etcd API, counted like quota."`
	Value    config.Size `arg:"" help:"The new limit, such as 512MiB."`
}

// Run changes the limit.
func (c *groupConfigSetCmd) Run(s streams) error {
	err := c.withClient(func(ctx context.Context, a *admin.Client) error {
		return a.SetLimit(ctx, c.Name, int64(c.Value), c.Yes)
	})
	if err != nil {
		return err
	}

	unit := ""
	if c.Value.String() == fmt.Sprint(int64(c.Value)) {
		unit = " bytes"
	}
	_, err = fmt.Fprintf(s.out, "%s is %v%s for the whole group\n", c.Name, c.Value, unit)
	return err
}
