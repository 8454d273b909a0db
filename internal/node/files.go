package node

import (
	"math"
	"syscall"

	"github.com/raftproxy/raftproxy/internal/api/admin"
	"github.com/raftproxy/raftproxy/internal/config"
)

const (
	// ownFiles is the number of open files that the node keeps for itself: for Raft, its checks of the servers, the
	// admin endpoint and the local socket.
	ownFiles = 168
	// refusalFiles is the number of open files that the proxy needs to refuse clients, and for cancel requests.
	refusalFiles = 32
)

// fileLimit returns the current limit of open files. prlimit can change it at any time.
func fileLimit() uint64 {
	var files syscall.Rlimit
	if syscall.Getrlimit(syscall.RLIMIT_NOFILE, &files) != nil {
		return math.MaxInt32
	}
	return min(files.Cur, math.MaxInt32)
}

// reservedFiles returns ownFiles, plus the files for the connections to metrics-listen.
func reservedFiles(s *config.Settings) int {
	if s.ServesMetrics() {
		return ownFiles + admin.MonitorConnections
	}
	return ownFiles
}

// neededFiles returns the number of open files for max-clients sessions and for the node itself.
func neededFiles(s *config.Settings) uint64 {
	return uint64(2*s.MaxClients + refusalFiles + reservedFiles(s))
}

// wantedFiles returns a limit of open files that is enough for neededFiles and for the clients of etcd's API.
func wantedFiles(s *config.Settings) uint64 {
	need := neededFiles(s)
	if s.EtcdListen == "" {
		return need
	}
	return need + max(need/15+1, minEtcdConnections) // see etcdOpenFiles
}

// clientFiles returns a function that calculates the number of open files that are left for SQL clients. They get at
// least a quarter of a very low limit.
func clientFiles(s *config.Settings, limit func() uint64) func() int {
	etcdFiles := func() int { return 0 }
	if s.EtcdListen != "" {
		etcdFiles = etcdLimits(s).Connections
	}

	reserved := reservedFiles(s)
	return func() int {
		all := int(limit())
		return max(all-reserved-etcdFiles(), all/4)
	}
}
