package cluster

import (
	"context"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/raftproxy/raftproxy/cluster/internal/command"
	"github.com/raftproxy/raftproxy/cluster/internal/raft"
)

// Once a command is in the log, it cannot be withdrawn, and it delays all later commands until it has been replicated
// to a majority. Each node therefore limits the total size of the large commands that it has in flight. This limit is
// called the window. Large commands that do not fit into the window wait in a queue on the node, and small commands
// bypass that queue. If a call times out in the queue, its command has had no effect.
const (
	windowBytes  = 4 << 20 // size of the large commands on their way; a single command may be larger
	smallCommand = 4 << 10 // size up to which a command does not count
	tinyCommand  = 256     // size up to which a copy costs little more than a probe
	lightLoad    = 8 << 10 // size of the writes in flight up to which small commands are repeated without a probe
)

// minRate is the minimum rate, in bytes per second, at which commands are expected to be sent to the other members and
// written to their disks. If a command takes longer than this rate allows, proposal.wait checks whether the command was
// lost.
const minRate = 1 << 20

// queuedHint is the hint for a call that times out while it waits for space in the window.
const queuedHint = "Large values that were set earlier through this node have not reached the other members yet. " +
	"Set fewer large values at once, or allow more time."

func newSendWindow() *semaphore.Weighted { return semaphore.NewWeighted(windowBytes) }

// share returns the number of bytes that the command occupies in the window.
func (p *proposal) share() int64 {
	if len(p.bytes) <= smallCommand {
		return 0
	}
	return min(int64(len(p.bytes)), windowBytes)
}

// transferTime returns how long it may take to replicate the command, including the time for the commands that are
// ahead of it in the window.
func (p *proposal) transferTime() time.Duration {
	if p.share() == 0 {
		return 0
	}

	_, outstanding := p.by.sess.load()
	inWindow := min(outstanding, windowBytes)
	size := max(int64(len(p.bytes)), inWindow)
	return time.Duration(size) * time.Second / minRate
}

// enterWindow waits until the command fits into the window. It gives up and returns false if the command gets a result,
// the leader changes, the node closes, or ctx ends. The same events end proposal.wait.
func (p *proposal) enterWindow(ctx context.Context, leader *raft.Leadership) bool {
	p.queued = false
	if p.share() == 0 || p.by.window.TryAcquire(p.share()) {
		return true
	}

	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	go func() {
		defer cancel()
		select {
		case <-p.done:
		case <-leader.Changed():
		case <-p.by.closing:
		case <-ctx.Done():
		}
	}()

	p.queued = p.by.window.Acquire(ctx, p.share()) != nil
	return !p.queued
}

// leaveWindow releases the command's share of the window. pending is nil unless the caller has stopped waiting while
// the command is still in flight. In that case, pending is the channel that delivers the command's result, and the
// share is released only when the command has been applied or is known to be lost.
func (p *proposal) leaveWindow(leader *raft.Leadership, pending <-chan raft.Result, timeout time.Duration) {
	share := p.share()
	switch {
	case share == 0:
	case pending == nil:
		p.by.window.Release(share)
	default:
		go func() {
			defer p.by.window.Release(share)
			p.by.awaitArrival(leader, pending, timeout)
		}()
	}
}

// awaitArrival waits until a command is no longer in flight. pending is the channel that delivers the command's result.
// If no result arrives within timeout, awaitArrival sends probes, and waits for the result of a probe instead.
func (p *proposer) awaitArrival(leader *raft.Leadership, pending <-chan raft.Result, timeout time.Duration) {
	timer := time.NewTimer(timeout)
	defer timer.Stop()

	for {
		select {
		case result := <-pending:
			if result.Completed() || result.Dropped() {
				return
			}
			pending = nil // the library has stopped waiting, but the command may still arrive
		case <-timer.C:
			pending = p.probe(timeout)
			timer.Reset(timeout)
			timeout *= 2
		case <-leader.Changed():
			return
		case <-p.closing:
			return
		}
	}
}

// probe proposes a small command that changes nothing. The probe takes the same path as the earlier commands of this
// node, so once the probe has been applied, each of those commands has either been applied or been lost. probe returns
// a nil channel if the Raft library refuses the proposal.
func (p *proposer) probe(timeout time.Duration) <-chan raft.Result {
	answer, _ := p.raft.Propose(command.Append(nil, p.nothing()), timeout)
	return answer
}
