package raft

import (
	"context"
	"maps"
	"slices"
	"time"

	"github.com/lni/dragonboat/v4"
	pb "github.com/lni/dragonboat/v4/raftpb"
)

// When the leader's process exits, the group does not wait for the election timeout. If the leader's address refuses
// connections, its process has certainly exited, because connections to a process that is only slow or cut off are not
// refused. The remaining voters then campaign in the order that Config.Candidates defines. The first one campaigns
// immediately. The others follow one at a time, in case the first one's log is too short for it to win. The elections
// themselves are ordinary Raft elections.
//
// A second campaign would depose the winner of the first campaign. So the delay between the campaigns of two members
// grows with the round-trip time between the members. Also, a member that has already voted skips its turn and falls
// back on the election timeout.
const (
	campaignStagger  = 15 * time.Millisecond  // delay between the campaigns of two members, plus three round trips
	campaignInterval = 30 * time.Millisecond  // time between two attempts, since the library may ignore the request
	campaignLimit    = 300 * time.Millisecond // time after its turn at which a member stops trying
)

// ProcessEnded is called when the address of a member refuses connections, because no process listens
// there any more.
func (r *Replica) ProcessEnded(id ID) {
	if leader := r.Leader(); leader.ID == id {
		r.tasks.Go(func() { r.campaign(leader) })
	}
}

// candidates returns the voters, ordered from the most preferred leader to the least preferred.
func (r *Replica) candidates() []ID {
	voters := slices.Sorted(maps.Keys(r.Voters()))
	if r.cfg.Candidates != nil {
		r.cfg.Candidates(voters)
	}
	return voters
}

// campaign starts an election after the process of the leader dead has exited. It waits for this member's turn, and
// does nothing if this member has voted in a later term by then.
func (r *Replica) campaign(dead *Leadership) {
	r.cfg.Logger.Info().Uint64("term", dead.Term).Msg("the leader's process has ended")

	running := slices.DeleteFunc(r.candidates(), func(id ID) bool {
		return id == dead.ID || (id != r.cfg.ID && !r.reaches(id))
	})
	rank := slices.Index(running, r.cfg.ID)
	if rank < 0 { // a learner
		return
	}

	var roundTrip time.Duration
	for _, id := range running {
		roundTrip = max(roundTrip, r.distance(id))
	}
	wait := time.Duration(rank) * (campaignStagger + 3*roundTrip)
	end := time.Now().Add(wait + campaignLimit)

	for time.Now().Before(end) {
		select {
		case <-time.After(wait):
		case <-r.cfg.Closing:
			return
		}
		wait = campaignInterval

		current := r.Leader()
		replaced := current.ID != 0 && current.Term > dead.Term
		if replaced || r.elections.lastVote() > dead.Term {
			return
		}

		// This message makes the library believe that the dead leader has transferred the leadership to this member.
		if r.guard.Load().CaughtUp() {
			r.Inject(pb.Message{Type: pb.TimeoutNow, From: uint64(dead.ID), To: uint64(r.cfg.ID), Term: current.Term})
		}
	}
}

// requestVotes sends the vote requests in u early, while this member is still writing its own vote to disk. The library
// would send them only after that write. The candidate's sync and the voters' syncs would then run one after the other,
// and together they would have to fit into one election timeout.
//
// Sending early is safe for two reasons: the library counts no votes before the write has finished, and the log entries
// that the requests refer to are already on disk.
func (r *Replica) requestVotes(u *pb.Update) {
	logOnDisk := len(u.EntriesToSave) == 0 && pb.IsEmptySnapshot(u.Snapshot)
	if !logOnDisk || !r.cfg.Directory.Started() {
		return
	}

	for _, m := range u.Messages {
		if m.Type == pb.RequestVote && r.maySend(&m) {
			r.elections.setWriting(true)
			r.sendUrgent(m)
		}
	}
}

// TransferLeadership asks the leader to transfer the leadership to another member, and does not wait.
func (r *Replica) TransferLeadership(to ID) {
	r.repeatTransfer(to) // first, so that it notices the library's own request
	_ = r.call(func(host *dragonboat.NodeHost) error { return host.RequestLeaderTransfer(shardID, uint64(to)) })
}

// handOverInterval is the interval at which the leader asks its successor to campaign.
const handOverInterval = 4 * time.Millisecond

// HandOver transfers the leadership to a member. It returns when there is a new leader, or when ctx ends.
func (r *Replica) HandOver(ctx context.Context, to ID) {
	begin := time.Now()
	old := r.Leader()
	r.TransferLeadership(to)

	for current := old; current.ID == old.ID || current.ID == 0; current = r.Leader() {
		select {
		case <-time.After(handOverInterval):
		case <-ctx.Done():
			return
		}
	}
	r.cfg.Logger.Info().Dur("took", time.Since(begin)).Msg("another member has become the leader")
}

// transfer is a leader's attempt to transfer the leadership.
type transfer struct {
	term  uint64
	began time.Time
}

// repeatTransfer starts a goroutine on the leader that keeps asking the successor to campaign. It does so no matter
// which member has requested the transfer. The repetition is needed because the library asks only once, and the
// successor ignores the request if some of its committed entries are not applied yet.
func (r *Replica) repeatTransfer(to ID) {
	begin := time.Now()
	old := r.Leader()
	last := r.transfer.Load()
	underWay := last != nil && last.term == old.Term && begin.Sub(last.began) < r.electionTimeout()
	if underWay {
		return // the library ignores the request
	}

	r.transferredAt.store(begin)
	if old.ID != r.cfg.ID {
		return // the library forwards the request to the leader
	}
	if !r.transfer.CompareAndSwap(last, &transfer{term: old.Term, began: begin}) {
		return // another request was faster
	}
	go r.askToCampaign(to, transfer{term: old.Term, began: begin})
}

// askToCampaign repeatedly asks the successor to campaign. It asks only while the successor has all log entries and the
// library is not appending new ones. If the successor campaigned with an incomplete log, it would depose the leader and
// then lose the election.
func (r *Replica) askToCampaign(to ID, t transfer) {
	pause := func() (stillLeads bool) {
		select {
		case <-time.After(handOverInterval):
			return r.Leads() && r.Leader().Term == t.term
		case <-r.cfg.Closing:
			return false
		}
	}

	for !r.librarySees(t) {
		if !pause() {
			return
		}
	}

	// The library abandons the transfer after one election timeout, and accepts proposals again. If a slow sync has used
	// up most of that time, keep asking for another half of an election timeout, so that the successor still gets a
	// chance.
	limit := max(r.electionTimeout()-r.cfg.RTT, time.Since(t.began)+r.electionTimeout()/2)
	for pause() && time.Since(t.began) < limit {
		if f := r.followers.get(to, t.term); f.upToDate() {
			r.enqueue(pb.Message{Type: pb.TimeoutNow, From: uint64(r.cfg.ID), To: uint64(to), Term: t.term})
		}
	}
}

// librarySees reports whether the library has begun the transfer t. The library cannot begin a transfer during a sync,
// and in its first step after the sync it still appends the proposals that were queued in the meantime.
func (r *Replica) librarySees(t transfer) bool {
	// repeatTransfer has set transferredAt to t.began. maySend advances it when the library sends its own TimeoutNow.
	asked := r.transferredAt.load().After(t.began)
	// On a slow disk, waiting for the library's own TimeoutNow would take too long. So the transfer also counts as begun
	// once the library has run a step after the request. The margin of handOverInterval is needed because a step that ends
	// just after the transfer was requested may have missed the request.
	stepped := r.log.Load().stepped.load().After(t.began.Add(handOverInterval))
	return asked || stepped
}
