package cluster

import (
	"context"
	"encoding/json"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/rs/zerolog"

	"github.com/raftproxy/raftproxy/cluster/internal/transport"
)

// Outsider is a running member of another group.
type Outsider struct {
	Number  uint64 // its member number
	Address string
	Group   string // first digits of its group's ID
}

// outsiders returns the processes that belong to another group but use a member's address or an address from the
// settings. The result is ordered by member number. An outsider is detected in two ways: it has refused a connection
// from this process, or it has connected to this process and named its own group.
func (p *peers) outsiders() (all []Outsider) {
	members := p.members()
	if members == nil {
		return nil
	}

	addresses := make(map[uint64]string)
	maps.Copy(addresses, p.cfg.Members)
	for _, m := range members.Members {
		addresses[m.Number] = m.Address
	}

	own := shortName(p.data.Identity().Group)
	for _, number := range slices.Sorted(maps.Keys(addresses)) {
		peer, ok := p.latest(number)
		if !ok || number == p.cfg.Number || time.Since(peer.at) >= peerTimeout || p.net.Connected(number) {
			continue
		}

		group := ""
		switch {
		case peer.Refusal != nil:
			group = peer.Refusal.Group
		case peer.Address == addresses[number]:
			group = shortName(peer.Group)
		}

		if group != "" && group != own {
			all = append(all, Outsider{Number: number, Address: addresses[number], Group: group})
		}
	}
	return all
}

// FindOutsiders returns the members of any group that respond at the addresses in cfg.Members and cfg.Join, except at
// cfg.RaftAddress. Call it before Restore, to avoid creating a second group. It does not use the data directory,
// and fails only if the certificates cannot be loaded.
func FindOutsiders(ctx context.Context, cfg Config) ([]Outsider, error) {
	addresses := slices.Concat(slices.Collect(maps.Values(cfg.Members)), cfg.Join)
	slices.Sort(addresses)
	addresses = slices.DeleteFunc(slices.Compact(addresses), func(address string) bool {
		return address == cfg.RaftAddress
	})
	if len(addresses) == 0 {
		return nil, nil
	}

	credentials, err := cfg.loadCredentials(cfg.Logger)
	if err != nil {
		return nil, err
	}
	asker := transport.Config{
		Number:  cfg.Number,
		ID:      newOrigin(),
		TLS:     credentials,
		Host:    visitor{},
		Logger:  zerolog.Nop(),
		Network: cfg.Network,
	}

	found := make([]Outsider, len(addresses))
	var tasks sync.WaitGroup
	for i, address := range addresses {
		tasks.Go(func() {
			var status statusMessage
			answer, err := transport.Ask(ctx, asker, address)
			if err == nil && json.Unmarshal(answer.Text, &status) == nil && status.Refusal != nil {
				found[i] = Outsider{Number: answer.Number, Address: address, Group: status.Refusal.Group}
			}
		})
	}
	tasks.Wait()
	return slices.DeleteFunc(found, func(o Outsider) bool { return o.Address == "" }), nil
}

// visitorGroup is the placeholder group ID that a visitor sends in its status message.
const visitorGroup = "visitor"

// visitor implements transport.Host for a process that only asks other processes which group they belong to.
type visitor struct{}

// StatusText implements transport.Host. It names a group, so that no member takes the process for a new directory that
// waits to be added.
func (visitor) StatusText() []byte { return statusMessage{Group: visitorGroup}.text() }

// Answer implements transport.Host. A visitor accepts no connections.
func (visitor) Answer(transport.StatusMessage) (text []byte, member bool) { return nil, false }

// Answered implements transport.Host. A visitor stores no status messages.
func (visitor) Answered(transport.StatusMessage) {}

// Lost implements transport.Host. A visitor has no links.
func (visitor) Lost(_, _ uint64, _ bool) {}
