package primary

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"
)

const (
	// patroniWait is how long a measurement waits for Patroni. A later answer counts for the next measurement.
	patroniWait = time.Second
	// patroniInterval is the time between two requests to the Patroni of a standby, and between two searches for its URL.
	patroniInterval = 3 * time.Second

	// fenceDelay is the time after which the primary loses its clients if its Patroni has died or hangs. Its leader key
	// then expires, by default after 20 to 30 s, and its further writes would be lost in the failover.
	fenceDelay = 12 * time.Second
	// fenceEnd is the time after which it gets clients again. If there was no failover, only the REST API has failed.
	fenceEnd = time.Minute
)

// minPatroni is the first version of Patroni without two known bugs: up to 3.0.2, a primary that was frozen
// takes the leader key back, and up to 3.1.0, a primary is demoted after an earlier period of failsafe mode.
const minPatroni = "3.1.1"

// unknownPatroni is the problem if Patroni uses another store, and PatroniConfig.APIs is empty.
const unknownPatroni = "Patroni manages the servers, but raftproxy does not know the URLs of its REST API, so clients stay on an old primary as long as it runs"

// patroni adds the answers of a server's Patroni to its measurements. It is not safe for concurrent use.
type patroni struct {
	ctx      context.Context
	config   PatroniConfig
	resolver *resolver // only used by the running request
	identity identity

	api      string    // URL of the REST API, or "" if none is known
	searched time.Time // when the URL was last searched

	pending chan patroniAnswer // nil if no request is running
	last    patroniAnswer

	state       State     // state of the server at the last measurement
	started     int64     // start time of the server at the last measurement
	changed     time.Time // when state or started last changed
	other       bool      // the last answer with a start time has described another server
	noReaders   bool      // the last answer had the tag noloadbalance
	led         bool      // it has confirmed the server as the primary, outside of a pause
	unconfirmed time.Time // since when it has not confirmed the server as the primary, or zero
}

// needsIdentity reports whether the URL must be searched.
func (p *patroni) needsIdentity() bool {
	return len(p.config.APIs) == 0 && (p.api == "" || p.last.err != nil || p.other)
}

// search looks for the URL in the group's store. Patroni's keys expire, so it keeps the old URL for some time.
func (p *patroni) search(s *Server, changed bool) {
	if !p.needsIdentity() || p.config.Members == nil || !changed && time.Since(p.searched) < patroniInterval {
		return
	}
	p.searched = time.Now()
	api := apiOf(p.config.Members(p.identity.scope), s.Address, s.IP, p.identity.address)
	if api != "" || !p.identity.managed && p.last.err != nil && time.Since(p.unconfirmed) >= fenceEnd {
		p.api = api
	}
}

// consult adds Patroni's opinion to a measurement.
func (p *patroni) consult(s *Server) {
	changed := s.State != p.state || s.Started != p.started
	if changed {
		p.state, p.started, p.changed = s.State, s.Started, time.Now()
	}
	if s.State == Silent && s.Failure < Busy {
		return
	}
	if p.search(s, changed); p.api == "" {
		if p.identity.managed {
			s.PatroniProblem = &problem{unknownPatroni, "set patroni-api"}
		}
		return
	}
	p.ask(s.State != Standby)
	p.apply(s)
}

// ask sends a request if one is due, and collects the answer. If urgent is set, it waits for a new answer.
func (p *patroni) ask(urgent bool) {
	began := time.Now()
	waiting, cancel := context.WithTimeout(p.ctx, patroniWait)
	defer cancel()
	done := waiting.Done()
	if !urgent {
		done = nil
	}
	for {
		if p.pending == nil {
			if !urgent && time.Since(p.last.began) < patroniInterval && !p.last.began.Before(p.changed) {
				return
			}
			pending, api := make(chan patroniAnswer, 1), p.api
			p.pending = pending
			go func() { pending <- askPatroni(p.ctx, p.config, p.resolver, api) }()
		}
		a, ok := receive(p.pending, done)
		if !ok {
			return
		}
		if p.accept(a); !a.began.Before(began) {
			return
		}
	}
}

// accept stores an answer.
func (p *patroni) accept(a patroniAnswer) {
	if a.err == nil && p.last.err != nil && !p.led {
		p.unconfirmed = time.Time{} // a Patroni that has just started needs a moment
	}
	p.pending, p.last = nil, a
	if a.err == nil {
		p.noReaders = isTrue(a.Tags.NoLoadBalance)
	}
	if a.started() != 0 && p.started != 0 && !a.began.Before(p.changed) {
		p.other = a.started() != p.started
	}
	switch {
	case p.other:
		p.led = false
	case a.opinion == Leads:
		p.led, p.unconfirmed = !a.Pause, time.Time{}
		return
	case p.state == Standby, a.Pause:
		p.led = false
	}
	if p.unconfirmed.IsZero() {
		// The time does not count during which this process itself was suspended.
		p.unconfirmed = time.Now().Add(-min(time.Since(a.began), patroniTimeout))
	}
}

// apply adds the last answer to a measurement.
func (p *patroni) apply(s *Server) {
	a, report := &p.last, func(remedy, format string, args ...any) {
		s.PatroniProblem = &problem{fmt.Sprintf(format, args...), remedy}
	}
	overdue := !p.unconfirmed.IsZero() && time.Since(p.unconfirmed) >= fenceDelay && s.State != Standby
	switch s.NoReaders = p.noReaders && !p.other; {
	case a.err != nil && overdue && p.led && time.Since(p.unconfirmed) < fenceEnd:
		s.Patroni, s.Fenced = DoesNotLead, true
		report("start Patroni", "Patroni on %s has stopped responding at %s (%s), so no clients are routed to the server for up to a minute, or until a standby replaces it",
			s.Address, hostOf(p.api), reasonFor(a.err))
		return
	case a.err != nil:
		report("start Patroni, or check patroni-api and patroni-tls-ca", "Patroni on %s is not responding at %s (%s), so raftproxy determines the role of this server without Patroni",
			s.Address, hostOf(p.api), reasonFor(a.err))
		return
	case p.other:
		report("check the order of the URLs in patroni-api", "Patroni at %s does not manage %s, so raftproxy determines the role of this server without Patroni", hostOf(p.api), s.Address)
		return
	case a.began.Before(p.changed): // until there is a new answer, only a refusal remains valid
		if a.opinion == DoesNotLead {
			s.Patroni, s.Fenced = DoesNotLead, overdue
		}
		return
	}
	s.Patroni, s.Fenced = a.opinion, overdue
	if a.began.Before(s.At) && s.State != Standby {
		s.At, s.Took = a.began, s.Took+s.At.Sub(a.began)
	}
	measured := a.State == "running" && a.started() != 0 && a.Timeline > 0
	switch {
	case measured && s.State == Standby && a.Role == "replica":
		s.Timeline = a.Timeline // PostgreSQL only tells privileged roles
	case measured && s.State == Silent && a.opinion == Leads && a.System != "" && (a.Role == "primary" || a.Role == "master"):
		// Patroni has a connection to the server, although raftproxy has none.
		s.State, s.System, s.Timeline, s.Position, s.Started = Writable, a.System, a.Timeline, a.XLog.Location, a.started()
		s.Sends = len(a.Replication) > 0
	}
	if outdatedPatroni(a.Patroni.Version) {
		report("upgrade Patroni to version "+minPatroni+" or later", "Patroni %s can lose acknowledged writes or demote a healthy primary after a failure", a.Patroni.Version)
	}
}

// outdatedPatroni reports whether a version is known to be older than minPatroni.
func outdatedPatroni(version string) bool {
	parse := func(text string) []int {
		v := make([]int, 3)
		n, _ := fmt.Sscanf(text, "%d.%d.%d", &v[0], &v[1], &v[2])
		return v[:n]
	}
	v := parse(version)
	return len(v) > 0 && slices.Compare(v, parse(minPatroni)) < 0
}

// isTrue reports whether Patroni considers the value of a tag true.
func isTrue(value any) bool {
	return slices.Contains([]string{"true", "on", "yes", "1"}, strings.ToLower(fmt.Sprint(value)))
}
