package cluster

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"
)

// The simulated histories check progress: while a majority is healthy and connected, no write waits for longer than
// resumeLimit. That time counts from the call, which may coincide with the start or the end of a fault.

// despite returns a function that calls wait, and meanwhile checks that writes succeed through each member except the
// faulty ones. Without faulty members, the fault affects an unknown part of the group, and nothing is checked.
func (s *storm) despite(wait func(), faulty ...uint64) func() {
	if len(faulty) == 0 {
		return wait
	}
	return func() {
		s.probeDuring(wait, func() { s.wantWrites(s.except(faulty...)) })
	}
}

// probeDuring calls probe repeatedly while wait runs, and once afterwards. So a fault that leaves a healthy majority
// does not end before the group has overcome it. In real time, probeDuring only calls wait.
func (s *storm) probeDuring(wait, probe func()) {
	if s.world() == nil {
		wait()
		return
	}

	ctx, cancel := context.WithCancel(context.Background())
	var prober sync.WaitGroup
	defer prober.Wait()
	defer cancel()
	prober.Go(func() {
		for probe(); ctx.Err() == nil; probe() {
			sleep(ctx, time.Second)
		}
	})
	wait()
}

// except returns the running members other than the given ones.
func (s *storm) except(ids ...uint64) (others []*Node) {
	for id := range uint64(s.size()) {
		if n := s.member(id + 1); n != nil && !slices.Contains(ids, id+1) {
			others = append(others, n)
		}
	}
	return others
}

// wantWrites checks that a write through each of the members succeeds within resumeLimit.
func (s *storm) wantWrites(through []*Node) {
	var writers sync.WaitGroup
	for _, n := range through {
		writers.Go(func() { s.wantAnyWrite([]*Node{n}) })
	}
	writers.Wait()
}

// wantAnyWrite checks that a write through at least one of the members succeeds within resumeLimit.
func (s *storm) wantAnyWrite(through []*Node) {
	ctx, cancel := context.WithTimeout(context.Background(), resumeLimit)
	defer cancel()
	begin := time.Now()
	failures := make([]string, len(through))

	var writers sync.WaitGroup
	for i, n := range through {
		writers.Go(func() {
			for ; ctx.Err() == nil; sleep(ctx, 50*time.Millisecond) {
				err := n.Set(ctx, []byte("progress"), []byte("v"))
				if err == nil {
					cancel()
				}
				failures[i] = fmt.Sprintf("member %d: %v", n.cfg.Number, err)
			}
		})
	}
	writers.Wait()

	if ctx.Err() == context.DeadlineExceeded {
		for i, n := range through {
			status := n.Status()
			failures[i] += fmt.Sprintf(" (term %d, leader %d)", status.Term, status.Leader)
		}
		s.clients.t.Errorf("%v: no write has succeeded for %v: %q",
			begin.Sub(s.begin).Round(time.Millisecond), resumeLimit, failures)
	}
}
