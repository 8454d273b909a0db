package primary

import (
	"testing"
	"time"
)

// The reasons for which a server of a managed cluster may get clients.
const (
	byHAProxy       = "HAProxy would route to it"
	byRenewal       = "its leader key is renewed"
	byPause         = "the group's store shows a pause"
	byReportedPause = "another member reports a pause"
	byOperator      = "an operator has chosen it"
)

// TestHistoriesWithPatroni simulates Patroni with the group's store or another one, and any mix of failures and of a
// DBA's work. It checks three properties:
//
//   - At each step, a server gets clients only for one of the reasons above.
//   - When Patroni and the nodes work again, all nodes serve its leader. With the group's store, they even do so while
//     all certificates are expired.
//   - After Patroni was removed and forgotten, they serve the remaining primary.
func TestHistoriesWithPatroni(t *testing.T) {
	reasons := map[string]int{}
	runHistories(t, func(w *world) {
		p := &worldPatroni{
			ownStore: w.rnd.IntN(2) == 0, candidate: -1, reasons: reasons,
			vouched: map[run]bool{}, chosen: map[run]bool{}, permitted: [3]map[run]time.Time{{}, {}, {}},
		}
		w.patroni = p
		w.note("the group's store is used: %v", p.ownStore)
		if w.rnd.IntN(2) == 0 {
			w.replace(on("a", 1).ofOlderVersion())
		}
		w.pass(steadyTime, steadyTime)
		for range 25 {
			w.happenUnderPatroni()
			w.pass(0, 20*time.Second)
		}

		w.note("everything is repaired")
		p.paused, p.candidate = false, -1
		for i := range p.agents {
			w.heal(i)
			p.agents[i].stopped, p.agents[i].expired = false, p.ownStore && p.agents[i].expired
			w.servers[i].frozen, w.servers[i].failure = false, NoFailure
		}
		w.pass(modelTTL, modelTTL)
		w.wantServed()

		w.patroni, w.moved = nil, w.now
		w.forget()
		w.wantServed()
	})
	t.Log(reasons)
	for _, reason := range []string{byHAProxy, byRenewal, byPause, byReportedPause, byOperator} {
		if reasons[reason] == 0 && *histories >= 20 {
			t.Errorf("in no history is a server used because %s", reason)
		}
	}
}

// happenUnderPatroni simulates a random event. No event waits for the repair of another.
func (w *world) happenUnderPatroni() {
	p, i := w.patroni, w.rnd.IntN(3)
	if w.rnd.IntN(2) == 0 {
		i = w.chosen
	}
	a, s := &p.agents[i], &w.servers[i]
	switch w.rnd.IntN(16) {
	case 0, 1:
		w.impair(w.rnd.IntN(3))
	case 2, 3:
		w.heal(w.rnd.IntN(3))
		w.heal(w.rnd.IntN(3))
	case 4:
		w.note("node %d loses its data directory", i)
		old := w.nodes[i]
		w.nodes[i] = newWorldNode(savedRecords{})
		w.nodes[i].cut, w.nodes[i].blind = old.cut || w.rnd.IntN(2) == 0, old.blind
	case 5, 6:
		a.stopped, a.leads = !a.stopped, false
		w.note("Patroni on %c is stopped: %v", 'a'+i, a.stopped)
	case 7:
		expired := !a.expired
		for other := range p.agents {
			p.agents[other].expired = expired
		}
		w.note("the certificates are expired: %v", expired)
	case 8:
		p.paused = !p.paused
		w.note("the cluster is paused: %v", p.paused)
		if p.paused {
			w.pass(modelLoop, 2*modelLoop)
			a.stopped, a.leads = true, false
			w.note("Patroni on %c is stopped", 'a'+i)
		}
	case 9:
		p.candidate = w.rnd.IntN(4) - 1
		w.note("a failover to server %d is requested", p.candidate)
	case 10:
		w.stop(i)
		w.pass(0, 40*time.Second)
		w.resume(i)
	case 11: // a backup is restored, with or without a recovery
		a.stopped, a.leads = true, false
		*s = worldServer{up: true, writable: true, timeline: s.timeline + w.rnd.Uint32N(2), started: w.start()}
		w.detach(i)
		w.note("Patroni on %c is stopped, and a backup is started on timeline %d", 'a'+i, s.timeline)
	case 12:
		if w.runs(i) && !s.writable {
			w.promote(i)
		}
	case 13:
		w.refuse([]Failure{Busy, Refuses}[w.rnd.IntN(2)], i)
	default:
		n := w.nodes[w.rnd.IntN(3)]
		accepted := w.use(n, i)
		if accepted {
			r := run{n.servers[i].Started, n.servers[i].Timeline}
			p.vouched[r], p.chosen[r] = true, true
		}
	}
}

// checkPermissions checks that each node has a reason to use its primary, with evidence no older than graceTime.
func (w *world) checkPermissions() {
	p := w.patroni
	for index, n := range w.nodes {
		for i, s := range w.servers {
			reason, at := w.reasonToUse(index, i)
			if at.After(p.permitted[index][s.run()]) {
				p.permitted[index][s.run()] = at
			}
			if at.Equal(w.now) && i == n.primary && !n.down {
				p.reasons[reason]++
			}
		}
		if n.down || n.primary < 0 {
			continue
		}
		// The measured run counts, since the node only notices a restart at its next query.
		s := n.servers[n.primary]
		measured := run{s.Started, s.Timeline}
		// For the same reason, a node that regains its majority may resume an operator's choice of a demoted server.
		chosen := !p.ownStore && p.chosen[measured] && w.quorum(n) && w.now.Sub(s.At) <= pollInterval
		if !chosen && w.now.Sub(p.permitted[index][measured]) > graceTime {
			w.fail("node %d uses %s without a reason: %+v", index, s.Address, n.confirmed)
		}
	}
}

// reasonToUse returns the reason why a node may connect clients to a server, and the time of the evidence, which is
// zero if there is none. It judges by the true state of the world, as far as the node can reach it.
func (w *world) reasonToUse(index, i int) (reason string, at time.Time) {
	p, n, s := w.patroni, w.nodes[index], w.servers[i]
	readsStore, pause := p.ownStore && w.quorum(n), &p.pauses[index][i]
	// A node that has not heard from the group since it lost its data directory cannot know which store is used.
	otherStore := !p.ownStore || n.storedRevision == 0
	rival := false
	for other, a := range p.agents {
		if other == i {
			continue
		}
		o := w.servers[other]
		rival = rival || w.runs(other) && o.writable && o.failure == NoFailure && !n.blind[other]
		if otherStore && w.reachesAPI(n, other) && a.paused && w.now.Sub(a.read) <= modelLoop+renewalSlack {
			*pause = evidence{byReportedPause, w.now}
		}
	}
	if readsStore && p.paused && p.candidate < 0 && (p.holder < 0 || p.holder == i) {
		*pause = evidence{byPause, w.now}
	}
	switch {
	case !s.up || !s.writable:
	case w.answers200(i) && w.reachesAPI(n, i):
		return byHAProxy, w.now
	case !p.vouched[s.run()]:
	case readsStore && p.holder == i && w.now.Sub(p.renewed) < modelLoop+renewalSlack:
		return byRenewal, w.now
	case !p.ownStore && p.chosen[s.run()] && w.quorum(n):
		return byOperator, w.now
	case !rival:
		return pause.reason, pause.at
	}
	return "", time.Time{}
}
