// Package raft runs this member's Raft node and keeps its log and its snapshots. Only this package
// and cluster/internal/raftlog use dragonboat, the Raft library.
//
// OpenLog opens the log of a Replica, and Require sets the position that the member had reached before.
// After Start, the Replica accepts proposals and reads, applies committed commands to a StateMachine, and
// changes the voters. Every message to or from another member passes through three parts of this package:
// the VoteGuard, leaderReads, which answers linearizable reads sooner than the library does, and the
// checks in network.
//
// Package cluster defines the commands, and package cluster/internal/raftlog the files of the log.
package raft
