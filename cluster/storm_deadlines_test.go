package cluster

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/raftproxy/raftproxy/internal/change"
)

// timedValue is an expiring value that is written only once.
type timedValue struct {
	key         string
	ttl         time.Duration
	sent, acked time.Time
	seen        map[*Node]bool // the processes that have had it
}

// checkDeadlines writes expiring values, and reads them on all members until the history ends. No value may expire
// early. No value may be readable two seconds after its deadline, unless a clock has been wrong. If stepsClocks is set,
// it also changes the clocks of a minority from time to time.
func (s *storm) checkDeadlines(rnd *rand.Rand, stepsClocks bool) {
	written := make(chan *timedValue, 1)
	var values []*timedValue
	var lastWrong time.Time
	wrong := false
	first := rnd.IntN(s.size())
	ctx := s.clients.ctx

	for round := 0; ctx.Err() == nil; round++ {
		if stepsClocks && (round == 0 || rnd.IntN(20) == 0) {
			wrong = rnd.IntN(3) > 0 && !s.rightClocks.Load()
			s.stepClocks(rnd, first, wrong)
			lastWrong = time.Now()
		}
		if wrong {
			lastWrong = time.Now()
		}

		if round%4 == 0 {
			v := &timedValue{key: fmt.Sprint("timed/", round), ttl: MinLease + time.Duration(rnd.IntN(8000))*time.Millisecond}
			n := s.pick(rnd)
			s.wg.Go(func() { v.write(ctx, n, written) })
		}
		for len(written) > 0 {
			values = append(values, <-written)
		}

		values = slices.DeleteFunc(values, func(v *timedValue) bool { return time.Since(v.acked) > v.ttl+20*time.Second })
		for _, n := range s.running() {
			for _, v := range values {
				s.checkValue(n, v, v.sent.Sub(lastWrong) > clockReportAge)
			}
		}
		rest(s.clients.t)
	}
}

// stepClocks sets the clocks of the largest minority that begins at the index first. The wrong clocks agree with each
// other, which makes them harder to outvote.
func (s *storm) stepClocks(rnd *rand.Rand, first int, wrong bool) {
	offsets := make([]time.Duration, s.size())
	offset := []time.Duration{time.Second, 3 * time.Second, time.Hour, year}[rnd.IntN(4)] * time.Duration(1-2*rnd.IntN(2))
	for i := 0; wrong && i < s.size()/2; i++ {
		offsets[(first+i)%s.size()] = offset
	}
	s.clocks.set(offsets...)
}

// keepClocksRight corrects all clocks, and keeps them right until end is called.
func (s *storm) keepClocksRight() (end func()) {
	s.rightClocks.Store(true)
	time.Sleep(time.Millisecond) // until a concurrent step has ended
	s.clocks.set()
	time.Sleep(2 * time.Second) // until the members have reported their clocks
	return func() { s.rightClocks.Store(false) }
}

// write sends v to done if the write is acknowledged.
func (v *timedValue) write(ctx context.Context, n *Node, done chan<- *timedValue) {
	limited, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	v.sent = time.Now()
	if _, err := n.ChangeAll(limited, []change.Change{expiringValue(v.key, "v", v.ttl)}); err != nil {
		return
	}

	v.acked = time.Now()
	v.seen = map[*Node]bool{n: true}
	select {
	case done <- v:
	case <-ctx.Done():
	}
}

func (s *storm) running() (all []*Node) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, n := range s.disks.nodes {
		all = append(all, n)
	}
	return all
}

// checkValue reads a value on one member. onTime says whether all clocks have been right since before the write.
func (s *storm) checkValue(n *Node, v *timedValue, onTime bool) {
	_, found, err := n.Get(nil, []byte(v.key))
	switch late := time.Since(v.acked) - v.ttl; {
	case err != nil:
	case !found && v.seen[n] && time.Since(v.sent) < v.ttl:
		s.clients.t.Errorf("member %d has lost %s %v early", n.cfg.Number, v.key, v.ttl-time.Since(v.sent))
	case found && onTime && late >= 2*time.Second:
		s.clients.t.Errorf("member %d still has %s %v after its deadline", n.cfg.Number, v.key, late)
	}
	v.seen[n] = found
}
