package cluster

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"github.com/rs/zerolog"

	"github.com/raftproxy/raftproxy/cluster/internal/command"
	"github.com/raftproxy/raftproxy/cluster/internal/datadir"
	"github.com/raftproxy/raftproxy/cluster/internal/transport"
)

// Remains describes the data directory of a stopped member. Of several directories, the one with the highest
// term has the newest log. If the terms are equal, it is the one with the highest index.
type Remains struct {
	Group   string   `json:"group"`             // first digits of the group's ID
	Term    uint64   `json:"term"`              // term of the last entry in the log
	Index   uint64   `json:"index"`             // index of the last entry in the log
	Others  []string `json:"others"`            // other members, with their addresses
	Running []string `json:"running,omitempty"` // other members that answer; only set by Inspect
	Keys    uint64   `json:"-"`                 // number of keys in the table; not set by Inspect
	Applied uint64   `json:"-"`                 // index of the last applied command; not set by Inspect
}

// Inspect returns the last entry of a stopped member's log, and the other members that are running. It does not
// change the table.
func Inspect(ctx context.Context, cfg Config) (r Remains, err error) {
	n, err := prepareStopped(cfg)
	if err != nil {
		return r, err
	}
	defer func() { err = errors.Join(err, n.Close()) }()

	r, err = n.remains()
	if err != nil || len(r.Others) == 0 {
		return r, err
	}
	r.Running, err = n.running(ctx)
	return r, err
}

// running connects to the other members and returns those that answer.
func (n *Node) running(ctx context.Context) (names []string, err error) {
	n.credentials, err = n.cfg.loadCredentials(n.log)
	if err != nil {
		return nil, err
	}

	n.peers.net = transport.New(transport.Config{
		Number:  n.cfg.Number,
		ID:      uint64(n.id),
		TLS:     n.credentials,
		Host:    host{n},
		Logger:  zerolog.Nop(),
		Network: n.cfg.Network,
	})
	n.peers.connect()

	ctx, cancel := context.WithTimeout(ctx, peerGrace)
	defer cancel()
	for n.peers.await(ctx) == nil { // collects status messages until the time is up
	}

	for _, m := range n.peers.members().Members {
		if peer, ok := n.peers.inGroup(m.ID); ok && m.ID != n.id {
			names = append(names, fmt.Sprintf("%d (%s)", m.Number, peer.Address))
		}
	}
	return names, nil
}

// prepareStopped is like prepare, but the data directory must exist. It also opens the log.
func prepareStopped(cfg Config) (*Node, error) {
	if _, err := os.Stat(filepath.Join(cfg.DataDir, datadir.IdentityFile)); err != nil {
		return nil, fmt.Errorf("%s is not the data directory of a member: %w", cfg.DataDir, err)
	}

	n, err := prepare(cfg)
	if err != nil {
		return nil, err
	}
	if err := n.openLog(); err != nil {
		return nil, errors.Join(err, n.Close())
	}
	return n, nil
}

func (n *Node) remains() (r Remains, err error) {
	if n.data.Identity().Seed != "" {
		return r, errors.New("this data directory has already been recovered: start its member to create the new group")
	}

	log, open := n.raft.LogState()
	if !open {
		return r, errors.New("this data directory does not belong to a started group: there is nothing to recover")
	}

	r = Remains{Group: shortName(n.data.Identity().Group), Term: log.Last.Term, Index: log.Last.Index}
	for _, m := range n.peers.members().Members {
		if m.ID != n.id {
			r.Others = append(r.Others, fmt.Sprintf("%d (%s)", m.Number, m.Address))
		}
	}
	return r, nil
}

// Recover creates a new group with the table of a stopped member, which is the only member of the new group. All
// entries of its log are applied, committed or not. Recover is meant for the permanent loss of a majority of the data
// directories. Entries that only the lost directories had are lost, too. The other members of the old group do not
// learn of the new group, and must not be started again with their directories.
func Recover(ctx context.Context, cfg Config) (r Remains, err error) {
	n, err := prepareStopped(cfg)
	if err != nil {
		return r, err
	}
	defer func() { err = errors.Join(err, n.Close()) }()

	r, err = n.remains()
	if err != nil {
		return r, err
	}

	n.raft.Recover()
	n.peers.net = transport.New(transport.Config{
		Number:  n.cfg.Number,
		ID:      uint64(n.id),
		Host:    host{n},
		Logger:  n.log,
		Network: n.cfg.Network,
	})
	if err := n.startRaft(); err != nil {
		return r, err
	}

	for log, _ := n.raft.LogState(); log.Applied < r.Index; log, _ = n.raft.LogState() {
		select {
		case <-time.After(n.proposer.retryPause()):
		case <-n.fsm.Failed():
			return r, n.fsm.Fault()
		case <-ctx.Done():
			return r, ctx.Err()
		}
	}

	picture, err := n.reader.Picture()
	if err != nil {
		return r, err
	}
	r.Keys = uint64(picture.Len())
	r.Applied = picture.Index()

	stats := n.writer.Stats()
	limits := n.fsm.Limits().Holding(command.Usage(uint64(stats.Keys), stats.Bytes), n.fsm.KVSize().Keys)
	return r, n.beginGroup(limits, func(f *os.File) error {
		return n.fsm.WriteBackup(f, func() error { return nil })
	})
}
