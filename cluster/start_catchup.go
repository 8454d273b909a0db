package cluster

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/rs/zerolog"

	"github.com/raftproxy/raftproxy/cluster/internal/command"
	"github.com/raftproxy/raftproxy/cluster/internal/datadir"
	"github.com/raftproxy/raftproxy/cluster/internal/raft"
)

// catchUp determines the raft.Position that this member had reached before the current process started, and passes that
// position to raft.VoteGuard. The member's own data directory cannot be relied on, because it may be an older copy, so
// catchUp asks the other members.
type catchUp struct {
	cfg   *Config
	id    raft.ID
	log   zerolog.Logger
	data  *datadir.Dir
	raft  *raft.Replica
	peers *peers
	ready *readiness
}

// run waits until enough members have reported their positions. It then waits up to peerGrace longer, in case the
// remaining members answer too.
//
// Fewer answers are needed if the data directory is trusted, which means that it is not a copy or that
// Config.TrustDirectory is set. It is then enough that the members that have answered form a majority together with
// this member. The rule is relaxed because the group may be unable to elect a leader without this member. If even fewer
// members answer, a member with a trusted directory starts anyway after peerTimeout.
func (r *catchUp) run(ctx context.Context) error {
	begin := time.Now()
	var enoughSince time.Time // zero until enough members have answered
	for {
		if err := r.peers.replaced(); err != nil {
			return err
		}

		p, answers, silent := r.collect(r.data.Identity().Position, time.Time{})
		trusted := !r.data.Copied() || r.cfg.TrustDirectory
		enough := answers.conclusive() || (trusted && answers.majority())
		if enough && enoughSince.IsZero() {
			enoughSince = time.Now()
		}

		allAnswered := len(silent) == 0
		graceOver := !enoughSince.IsZero() && time.Since(enoughSince) > peerGrace
		givesUp := trusted && time.Since(begin) > peerTimeout // for example, all other members are down
		if allAnswered || graceOver || givesUp {
			if !allAnswered && !answers.conclusive() {
				r.log.Warn().Strs("silent", silent).
					Msg("too few members have responded: starting anyway, assuming that this data directory is up to date")
			}
			return r.require(p)
		}

		if time.Since(begin) > peerGrace {
			r.ready.setReason(r.reason(silent))
		}
		if err := r.peers.await(ctx); err != nil {
			return err
		}
	}
}

// quorum holds the number of members, including this one, and the number of other members that have answered.
type quorum struct{ members, answers int }

// quorums holds two counts: voters excludes joining members, and all includes them. A joining member may already have
// become a voter, so there must be enough answers by both counts.
type quorums struct{ voters, all quorum }

// conclusive reports whether every possible majority contains at least one member, other than this one, that has
// answered.
func (q quorums) conclusive() bool {
	return 2*q.voters.answers >= q.voters.members && 2*q.all.answers >= q.all.members
}

// majority reports whether this member and the members that have answered together form a majority.
func (q quorums) majority() bool {
	return q.voters.answers >= q.voters.members/2 && q.all.answers >= q.all.members/2
}

// collect returns the highest position among p and the positions that other members have reported after the time since.
// silent lists the members that have not reported a position in that period.
func (r *catchUp) collect(p raft.Position, since time.Time) (_ raft.Position, _ quorums, silent []string) {
	var voters, all quorum
	for _, m := range r.peers.members().Members {
		if m.Role == command.Learner {
			continue // it does not vote
		}
		all.members++
		if m.Role == command.Voter {
			voters.members++
		}

		peer, ok := r.peers.inGroup(m.ID)
		switch {
		case m.ID == r.id:
		case ok && peer.Log != nil && peer.Log.Valid() && peer.at.After(since):
			reported := *peer.Log
			reported.By = m.ID
			p = p.Max(reported)
			all.answers++
			if m.Role == command.Voter {
				voters.answers++
			}
		default:
			silent = append(silent, r.peers.describe(m.Number, m.Address))
		}
	}
	return p, quorums{voters, all}, silent
}

func (r *catchUp) reason(silent []string) string {
	if r.data.Copied() && !r.cfg.TrustDirectory {
		return fmt.Sprintf("this data directory was copied or restored, and may lack writes that this member has "+
			"acknowledged. Waiting for a response from member %s. If you are sure that this is the newest copy, "+
			"--trust-directory starts the member without waiting. Acknowledged writes that this copy lacks can then be lost.",
			strings.Join(silent, ", ")) + r.peers.otherGroupHint()
	}
	return "checking that this data directory is up to date: no response yet from member " +
		strings.Join(silent, ", ") + ". " + hintStartVoters
}

// require stores p in the data directory and passes it to raft.VoteGuard, which restricts the member's votes
// accordingly from now on.
func (r *catchUp) require(p raft.Position) error {
	if p != r.data.Identity().Position {
		if err := r.data.Change(func(id *datadir.Identity) { id.Position = p }); err != nil {
			return err
		}
	}

	if r.raft.Require(p).CaughtUp() {
		if err := r.data.ClearCopied(); err != nil {
			return err
		}
	} else {
		log, _ := r.raft.LogState()
		r.log.Info().Uint64("index", log.Last.Index).Uint64("required", p.Index).
			Msg("this member does not vote until it has caught up")
	}
	return nil
}

// checkCaughtUp checks whether this member's log has reached the position that was passed to require. It is called
// periodically.
//
// The entries that this member lacks are known to exist only on the member that reported the position, and they may
// never have been acknowledged. So if that member is unreachable, checkCaughtUp falls back on the highest position that
// the remaining members report. The exception is a data directory that is a copy: then this member keeps waiting,
// unless Config.TrustDirectory is set.
func (r *catchUp) checkCaughtUp() {
	guard := r.raft.Guard()
	if guard == nil {
		return
	}

	if guard.CaughtUp() {
		if err := r.data.ClearCopied(); err != nil {
			r.log.Error().Err(err).Msg("cannot record that this data directory has caught up")
		}
		return
	}

	by, _ := r.peers.get(guard.Position.By)
	if time.Since(by.at) < peerTimeout || time.Since(guard.Since) < peerTimeout {
		return
	}

	p, _, silent := r.collect(raft.Position{Term: guard.Position.Term}, time.Now().Add(-peerTimeout))
	if r.data.Copied() && !r.cfg.TrustDirectory {
		r.ready.setReason(r.reason(silent))
		return
	}

	r.log.Warn().Strs("silent", silent).Uint64("required", guard.Position.Index).Uint64("now", p.Index).
		Msg("the member with the longest log is unreachable: continuing without it")
	if err := r.require(p); err != nil {
		r.log.Error().Err(err).Msg("cannot save this member's log position")
	}
}
