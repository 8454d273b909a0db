package cluster

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/raftproxy/raftproxy/cluster/internal/command"
	"github.com/raftproxy/raftproxy/cluster/internal/raft"
	"github.com/raftproxy/raftproxy/cluster/internal/transport"
)

// This file manages the connections to other processes, and describes unreachable members for error messages.

// runs reports whether the process that uses the given data directory is connected to this process. The directory need
// not be a member.
func (p *peers) runs(id raft.ID) bool { return p.net.HasCaller(uint64(id)) }

// reaches reports whether this process can send messages to member m. It also returns true if m is this member.
func (p *peers) reaches(m command.Member) bool { return m.ID == p.id || p.net.Connected(m.Number) }

// connect maintains a link to each other member. A link tries a member's addresses in this order: the address in the
// member's last status message, the one given to MoveMember, the one in the log, and the one in the settings.
func (p *peers) connect() {
	peers := make(map[uint64]transport.Peer)
	if r := p.members(); r != nil {
		for _, m := range r.Members {
			to := transport.Peer{ID: uint64(m.ID)}
			heard := ""
			if peer, ok := p.inGroup(m.ID); ok {
				heard = peer.Address
			}

			moved, _ := p.moved.Load(m.Number)
			told, _ := moved.(string)
			for _, address := range []string{heard, told, m.Address, p.cfg.Members[m.Number]} {
				if address != "" && !slices.Contains(to.Addresses, address) {
					to.Addresses = append(to.Addresses, address)
				}
			}
			peers[m.Number] = to
		}
	} else {
		for number, addresses := range p.addresses() {
			peers[number] = transport.Peer{Addresses: addresses}
		}
	}

	delete(peers, p.cfg.Number)
	p.net.Connect(peers)
}

// tryAddress makes this process also look for a member at the given address, until done is called.
func (p *peers) tryAddress(number uint64, address string) (done func()) {
	p.moved.Store(number, address)
	p.connect()
	return func() { p.moved.Delete(number) }
}

// addresses returns the addresses at which this process looks for members while it has no group. The map's keys are
// member numbers, where 0 stands for any member. The addresses come from the settings, and from the refusals that
// members have sent to this process.
func (p *peers) addresses() map[uint64][]string {
	all := make(map[uint64][]string)
	for _, peer := range p.list() {
		if told := peer.answer.Refusal; told != nil && time.Since(peer.at) < peerTimeout {
			for number, address := range told.Members {
				all[number] = []string{address}
			}
			break // the newest answer counts
		}
	}

	if len(all) == 0 && len(p.cfg.Join) > 0 {
		all[0] = p.cfg.Join
	}

	for number, address := range p.cfg.Members {
		if !slices.Contains(all[number], address) {
			all[number] = append(all[number], address)
		}
	}
	return all
}

// describe formats the number and the address of an unreachable member. If a process accepts connections at that
// address but the link still fails, the text contains the reason for the failure instead of the address.
func (p *peers) describe(number uint64, address string) string {
	if why := p.net.Trouble(number); why != nil {
		address = why.Error()
	}
	return fmt.Sprintf("%d (%s)", number, address)
}

// unreachable describes the members that could not be reached at the last attempt. It omits learners, which do not
// count towards a majority.
func (p *peers) unreachable() []string {
	known := make(map[uint64]string) // addresses by number
	if r := p.members(); r != nil {
		for _, m := range r.Members {
			if m.Role != command.Learner {
				known[m.Number] = m.Address
			}
		}
	} else {
		for number, addresses := range p.addresses() {
			known[number] = addresses[0]
		}
		delete(known, 0)
	}

	delete(known, p.cfg.Number)
	var names []string
	for _, number := range slices.Sorted(maps.Keys(known)) {
		if !p.net.Connected(number) {
			names = append(names, p.describe(number, known[number]))
		}
	}
	return names
}

const hintStartVoters = "Start them, or repair the network: more than half of the voters must be up."

// unreachableHint returns a hint that names the members that may be keeping the group from electing a leader or from
// committing. The hint also suggests a remedy.
func (p *peers) unreachableHint() string {
	names := p.unreachable()
	slow := p.slowDiskHint()
	if len(names) == 0 {
		return cmp.Or(slow, "A leader needs more than half of the voters to be running and connected.")
	}
	return strings.TrimSpace("Unreachable members: " + strings.Join(names, ", ") + "." +
		cmp.Or(p.otherGroupHint(), " "+hintStartVoters) + " " + slow)
}

// slowDiskHint returns a hint about other voters whose slow disks delay elections, or "" if there are none. A slow disk
// delays elections because a member writes its vote to disk before it answers a candidate.
func (p *peers) slowDiskHint() string {
	members := p.members()
	if members == nil {
		return ""
	}

	timeout := time.Duration(p.cfg.ElectionRTT) * p.cfg.RTT
	var slow []string
	for _, m := range members.Members {
		if peer, ok := p.inGroup(m.ID); ok && m.Role == command.Voter && p.reaches(m) && peer.Sync > timeout/2 {
			slow = append(slow, fmt.Sprint(m.Number))
		}
	}

	if len(slow) == 0 {
		return ""
	}
	return fmt.Sprintf("Members with slow disks: %s. They delay elections and writes, "+
		"and count as failed while a write to disk takes longer than %v. Use faster disks, or raise raft-disk-timeout.",
		strings.Join(slow, ", "), p.cfg.DiskTimeout)
}

// otherGroupHint returns a hint if a member's address now belongs to another group, and "" otherwise. This can happen
// after Recover or Restore, which create a new group.
func (p *peers) otherGroupHint() string {
	members := p.members()
	if members == nil {
		return ""
	}
	for _, m := range members.Members {
		peer, ok := p.latest(m.Number)
		recent := ok && time.Since(peer.at) < peerTimeout
		if recent && peer.id != m.ID && peer.Refusal != nil {
			return fmt.Sprintf(" The address of member %d now belongs to another group, %s. "+
				"If that group was recovered or restored to replace this group, empty this data directory, start this member, "+
				"and run raftproxy members add %d in the new group. Writes that only this group has are then lost.",
				m.Number, peer.Refusal.Group, p.cfg.Number)
		}
	}
	return ""
}
