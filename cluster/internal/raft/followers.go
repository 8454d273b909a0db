package raft

import (
	"sync"
	"time"

	pb "github.com/lni/dragonboat/v4/raftpb"
)

// followers tracks the progress of replication to the other members. It covers only the most recent term in which this
// member was the leader.
type followers struct {
	mu     sync.Mutex
	term   uint64
	all    map[ID]*follower
	voters map[ID]bool
}

// follower is the replication state of one other member. It is derived from the Raft messages that the leader has
// exchanged with that member.
type follower struct {
	sent, acked      uint64 // highest index that the library has sent, and that was acknowledged
	minProgress      uint64 // until minProgressUntil, lower acknowledgments do not count as progress
	minProgressUntil time.Time
	sentAt           time.Time     // when entries were last sent
	took             time.Duration // from sentAt until the last acknowledgment of new entries
	heardAt          time.Time     // when the last response arrived
	keptAliveAt      time.Time     // when the last response to a keepalive arrived
	progressAt       time.Time     // when the member last acknowledged new entries, or responded without lacking any
	heartbeatAt      time.Time     // when the last heartbeat was sent
	snapshotAt       time.Time     // since when attempts to send a snapshot have made no progress; zero if none
	streams          int           // number of snapshot streams since the last acknowledgment
	allowance        int           // bytes that remain of oldPortion since the last response to a heartbeat
	nextPortion      time.Time     // when the last request of sentPortion is due
	run              run
}

// upToDate reports whether the member has acknowledged all entries that were sent to it.
func (f *follower) upToDate() bool { return f.sent > 0 && f.acked >= f.sent }

// run is a contiguous range of log entries that were sent over one connection. It contains the entries with begin <
// index <= end.
//
// The library has no flow control. It resends unacknowledged entries after every heartbeat response, and it continues
// to send later entries after its queue has dropped earlier ones. On a slow link, both behaviors would multiply the
// time that a member needs to catch up. So only entries that extend the run are transmitted. Entries that were already
// sent are removed from a message, which leaves the message valid. If the first transmission of those entries was lost,
// the member rejects the shortened message, and a new run begins.
//
// However, a rejection may also refer to a message that was sent before the run began. To tell the two cases apart, the
// leader sends a marker before the run. The marker is a heartbeat whose HintHigh is the number of the run, and the
// member's response contains the same number. Because the member responds to messages in order, a rejection that
// arrives after that response refers to the run.
type run struct {
	number     uint64
	begin, end uint64
	connection time.Time // when the connection that carries the run was established
	reached    bool      // the member has responded to a marker of this run
	broken     bool      // entries may have been lost, so the next message that can follow end begins a new run
}

// isMarker reports whether a message is the marker of a run, or the response to it.
func isMarker(m *pb.Message) bool { return m.Hint == 0 && m.HintHigh > keepaliveMark }

// get returns a copy of the state of a member.
func (s *followers) get(id ID, term uint64) follower {
	s.mu.Lock()
	defer s.mu.Unlock()
	if f := s.find(id, term); f != nil {
		return *f
	}
	return follower{}
}

// find returns the state of a member, or nil if no entries were sent to the member in the given term. The caller must
// hold mu.
func (s *followers) find(id ID, term uint64) *follower {
	if term != s.term {
		return nil
	}
	return s.all[id]
}

// take removes the next entries to transmit from m, and returns them as the message part. part contains at most about
// frameBytes of entries, and m keeps the entries that follow. If marker is not 0, the caller must send a marker with
// that run number before it sends part. connection identifies the current connection to the member.
func (s *followers) take(m *pb.Message, connection time.Time) (part pb.Message, marker uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()

	now := time.Now()
	to := ID(m.To)
	if m.Term > s.term {
		s.term = m.Term
		s.all = make(map[ID]*follower)
	}
	if m.Term < s.term { // the message has waited in a queue since an earlier leadership
		return split(m, len(m.Entries)), 0
	}

	f := s.all[to]
	if f == nil {
		// Start with a placeholder run that is marked as broken. The first real run replaces it, and so gets a number above
		// keepaliveMark, as isMarker requires.
		f = &follower{progressAt: now, run: run{number: keepaliveMark, end: m.LogIndex, connection: connection, broken: true}}
		s.all[to] = f
	}
	f.sent = max(f.sent, m.LogIndex+uint64(len(m.Entries)))
	f.sentAt = now

	if !connection.Equal(f.run.connection) { // the old connection may have lost all that was not acknowledged
		f.run.end = f.acked
		f.run.connection = connection
		f.run.broken = true
	}

	// LogIndex is the index before the message's first entry.
	switch {
	case m.LogIndex > f.run.end: // the member would reject the entries
		m.Entries = nil
	case m.LogIndex < f.run.begin || f.run.broken:
		f.run = run{number: f.run.number + 1, begin: m.LogIndex, end: m.LogIndex, connection: connection}
	default: // for example, the run ends at 15, and the library sends 11 to 20: only 16 to 20 remain
		repeated := min(f.run.end-m.LogIndex, uint64(len(m.Entries)))
		split(m, int(repeated))
	}

	count := 0
	size := 0
	for ; count < len(m.Entries) && size < frameBytes; count++ {
		size += m.Entries[count].SizeUpperLimit()
	}
	f.allowance = max(0, f.allowance-size)
	f.run.end += uint64(count)

	if !f.run.reached { // earlier markers may have been lost
		marker = f.run.number
	}
	return split(m, count), marker
}

// split removes the first count entries from m, and returns a message that contains them.
func split(m *pb.Message, count int) pb.Message {
	first := *m
	first.Entries = m.Entries[:count]
	m.Entries = m.Entries[count:]
	if count > 0 {
		last := &first.Entries[count-1]
		m.LogIndex = last.Index
		m.LogTerm = last.Term
	}
	return first
}

func (s *followers) setVoters(voters map[ID]bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.voters = voters
}

// needsHeartbeat reports whether a heartbeat from the library should be sent. A learner has no election timer, so a
// learner that is up to date gets only one heartbeat per interval.
func (s *followers) needsHeartbeat(m *pb.Message, interval time.Duration) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	f := s.find(ID(m.To), m.Term)
	if f == nil || s.voters == nil || s.voters[ID(m.To)] {
		return true
	}
	if f.upToDate() && time.Since(f.heartbeatAt) < interval {
		return false
	}
	f.heartbeatAt = time.Now()
	return true
}

// received records a member's response to a heartbeat or to a Replicate message.
func (s *followers) received(m *pb.Message) {
	s.mu.Lock()
	defer s.mu.Unlock()
	f := s.find(ID(m.From), m.Term)
	if f == nil {
		return
	}

	now := time.Now()
	f.heardAt = now
	switch {
	case m.Type == pb.HeartbeatResp:
		if !isMarker(m) {
			f.allowance = oldPortion
		} else if m.HintHigh == f.run.number {
			f.run.reached = true
		}

	case m.LogIndex <= f.acked: // nothing new, as in the response to a message that only has a new commit index

	case !m.Reject:
		f.acked = m.LogIndex
		f.took = now.Sub(f.sentAt)
		f.snapshotAt = time.Time{}
		f.streams = 0
		if f.acked >= f.minProgress || now.After(f.minProgressUntil) {
			f.progressAt = now
		}
		f.run.end = max(f.run.end, f.acked)

	case f.run.reached || f.run.broken: // otherwise the rejected message is from before the run
		memberLast := m.Hint
		f.run.end = max(f.acked, min(m.LogIndex, memberLast))
		f.run.broken = true
	}

	if f.upToDate() {
		f.progressAt = now
	}
}

// reconnected records that the connection to a member was replaced. If the old connection stalled at a large entry, the
// new connection may deliver a few small entries and then stall at the same large entry. So for minProgressLimit after
// a stalled connection is replaced, an acknowledgment counts as progress only if it covers all entries that had been
// sent before.
func (s *followers) reconnected(id ID) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if f := s.all[id]; f != nil && time.Since(f.progressAt) >= minProgressLimit {
		f.minProgress = f.sent
		f.minProgressUntil = time.Now().Add(minProgressLimit)
	}
}

// snapshotBegun records an attempt to send a snapshot.
func (s *followers) snapshotBegun(id ID) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if f := s.all[id]; f != nil && f.snapshotAt.IsZero() {
		f.snapshotAt = time.Now()
	}
}

// streamOpened records that a connection for sending a snapshot has been established. If this is the first such stream,
// streamOpened restarts the timeout within which the first part of the snapshot must arrive, because the handshake
// alone can take a second on a high-latency link.
func (s *followers) streamOpened(id ID) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if f := s.all[id]; f != nil {
		f.streams++
		if f.streams == 1 {
			f.snapshotAt = time.Now()
		}
	}
}

// snapshotDelivers records that a part of a snapshot has reached the member. This counts as progress only during the
// first attempt to stream the snapshot, because a retry starts from the beginning and may fail at the same point.
func (s *followers) snapshotDelivers(id ID) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if f := s.all[id]; f != nil && f.streams <= 1 {
		f.snapshotAt = time.Time{}
		f.progressAt = time.Now()
	}
}

// keptAlive records the response to a keepalive.
func (s *followers) keptAlive(m *pb.Message) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if f := s.find(ID(m.From), m.Term); f != nil {
		f.keptAliveAt = time.Now()
	}
}

// Acknowledged returns the last index that another member has acknowledged to this member as the current leader.
func (r *Replica) Acknowledged(id ID) uint64 { return r.followers.get(id, r.Leader().Term).acked }
