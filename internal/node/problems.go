package node

import (
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/raftproxy/raftproxy/internal/config"
)

const (
	nearlyUsed = 0.8       // fraction of the quota
	littleDisk = 384 << 20 // free bytes; sets fail if there is less than half of that
)

// Problems returns the problems that an operator has to solve, each with its cause first and then its remedy.
// The node may be ready nevertheless. down is the reason why PostgreSQL does not accept clients, or nil.
func Problems(s *Status, down error) []string {
	all := []string{}
	add := func(format string, args ...any) { all = append(all, fmt.Sprintf(format, args...)) }
	if !s.Ready {
		add("The table is not ready: %s", s.ReadyReason)
	}
	if e := s.Etcd; e != nil && e.Blocked != "" {
		add("%s. Failover is blocked: Patroni cannot write through this node. Fix this first.", capitalized(e.Blocked))
	}
	if down != nil {
		all = append(all, upstreamProblem(s, down))
	}
	for _, one := range s.Servers {
		for _, problem := range one.Problems {
			if !slices.Contains(all, problem) { // all servers may have the same
				all = append(all, problem)
			}
		}
	}
	outside := make(map[uint64]bool)
	var outsiders []string
	for _, o := range s.Outsiders {
		outside[o.Number] = true
		outsiders = append(outsiders, fmt.Sprintf("node %d at %s is in group %s", o.Number, o.Address, o.Group))
	}
	if len(outsiders) > 0 && !strings.Contains(s.ReadyReason, "another group") {
		add("Another group is running beside this one: %s. Both groups can accept writes and grant the same lock. Decide which group to keep, save the keys of the other one with raftproxy export, and stop its nodes. "+
			"Then empty their data directories, which discards that group's writes, start them, and follow their status.", strings.Join(outsiders, ", "))
	}
	for _, m := range s.Members {
		if !outside[m.Number] && !m.Reachable && !m.Expected && !strings.Contains(s.ReadyReason, m.Address) { // otherwise the first problem already names the member and the remedy
			add("Member %d at %s is not reachable from this node: start it, or repair the network. If it is running, check its own status. Sets need more than half of the members.", m.Number, m.Address)
		}
	}
	for _, number := range s.Differs {
		add("The table of member %d differs from the table of this node: empty the data directory of the member that is not ready, and run raftproxy members replace on another member.", number)
	}
	for _, number := range s.NoMembers {
		if outside[number] {
			continue
		}
		add("The group does not have member %d, which is in the setting peers. This setting only applies to a new group: to add the member, run raftproxy members add %d.", number, number)
	}
	if float64(s.Usage) > nearlyUsed*float64(s.Quota) {
		add("The table uses %.0f %% of its quota of %v: delete keys, or raise the quota with raftproxy config set quota.", 100*float64(s.Usage)/float64(s.Quota), config.Size(s.Quota))
	}
	if e := s.Etcd; e != nil && float64(e.Usage) > nearlyUsed*float64(e.Quota) {
		add("The keys of the etcd API use %.0f %% of their quota of %v: delete keys, or raise the quota with raftproxy config set etcd-quota.", 100*float64(e.Usage)/float64(e.Quota), config.Size(e.Quota))
	}
	if s.MemoryFault != "" {
		add("%s. New keys are refused: delete keys, or add memory to that member.", capitalized(s.MemoryFault))
	}
	if s.DiskFree < littleDisk {
		add("The disk that holds the Raft log has only %d MiB free: free some space. Below 192 MiB, sets through this node fail. Below 96 MiB, all its writes fail.", s.DiskFree>>20)
	}
	if s.SnapshotFault != "" {
		add("A new snapshot has failed its verification, so the log keeps growing: %s. No data is lost. Check the disk, make a backup through another node, and restart this node.", s.SnapshotFault)
	}
	return all
}

// capitalized returns text with its first letter in upper case.
func capitalized(text string) string {
	first, size := utf8.DecodeRuneInString(text)
	return strings.ToUpper(string(first)) + text[size:]
}

// upstreamProblem returns the problem for a PostgreSQL server that does not accept clients, with its remedy. err is the
// reason.
func upstreamProblem(s *Status, err error) string {
	if len(s.Servers) > 0 {
		// The details come last, because they may end with a command.
		summary, details, _ := strings.Cut(err.Error(), ": ")
		return strings.TrimSpace(capitalized(summary) + ". New clients of this node wait, and get the error 57P03 after startup-timeout. " + details)
	}
	remedy := "If this continues, check its log, and the settings upstream and upstream-tls."
	var dial *net.OpError
	if errors.As(err, &dial) && dial.Op == "dial" {
		remedy = "Start it, repair the network to it, or correct the setting upstream."
		if err = cause(dial.Err); dial.Timeout() {
			err = errors.New("there is no response from this address")
		}
	}
	text := fmt.Sprintf("PostgreSQL at %s is not accepting connections from this node: %v. %s Until then, new clients of this node get the error 57P03.", s.Upstream, err, remedy)
	switch {
	case !s.Ready:
		return text
	case s.LocalSocket == "":
		return text + " The table still works over HTTP."
	}
	return text + " The table still works over HTTP and the local socket."
}
