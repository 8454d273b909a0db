package cluster

import (
	"context"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/raftproxy/raftproxy/internal/change"
)

// mirrors plays PostgreSQL for clients that change contended rows, and mirror them into keys at commit. Each
// transaction also writes a key of its own, whose revision shows when its writes have taken effect.
type mirrors struct {
	rowLocks [3]chan struct{}

	mu         sync.Mutex
	commits    [3][]*mirrored // for each row, in the order of the commits
	rolledBack []*mirrored
	takenOver  map[string]bool // the keys that a member has logged for a takeover
	late, lost map[string]bool // the keys that a member has logged for writes of its own
}

// mirrored is a transaction.
type mirrored struct {
	key          string
	acknowledged bool
}

func newMirrors() *mirrors {
	m := &mirrors{takenOver: map[string]bool{}, late: map[string]bool{}, lost: map[string]bool{}}
	for i := range m.rowLocks {
		m.rowLocks[i] = make(chan struct{}, 1)
	}
	return m
}

// Write receives a line of a member's log.
func (m *mirrors) Write(line []byte) (int, error) {
	var entry struct {
		Message string
		Keys    []string
	}
	_ = json.Unmarshal(line, &entry) // in other lines, keys may be a number

	m.mu.Lock()
	defer m.mu.Unlock()
	for _, key := range entry.Keys {
		m.takenOver[key] = m.takenOver[key] || strings.Contains(entry.Message, "a commit is stuck")
		m.late[key] = m.late[key] || strings.Contains(entry.Message, "a slow commit")
		m.lost[key] = m.lost[key] || strings.Contains(entry.Message, "are lost")
	}
	return len(line), nil
}

// run runs transactions until the history ends.
func (m *mirrors) run(c *clients, client int, rnd *rand.Rand) {
	for number := 0; c.ctx.Err() == nil; number++ {
		m.transact(c, &mirrored{key: fmt.Sprintf("mirror/own/%d/%d", client, number)}, rnd)
		rest(c.t)
	}
}

func (m *mirrors) transact(c *clients, x *mirrored, rnd *rand.Rand) {
	rows := rnd.Perm(len(m.rowLocks))[:1+rnd.IntN(2)]
	slices.Sort(rows)
	writes := writesOf(x.key, "v")
	if rnd.IntN(4) == 0 { // too large for a ticket, and deleted again
		writes = append(writes, writesOf("mirror/large", strings.Repeat("v", maxFilling), "mirror/large", "-")...)
	}
	for _, row := range rows {
		m.rowLocks[row] <- struct{}{}
		writes = append(writes, writesOf(fmt.Sprint("mirror/row/", row), x.key)...)
	}

	n := c.pick(rnd)
	ctx, cancel := context.WithTimeout(c.ctx, 2*time.Second)
	ticket, err := n.Announce(ctx, change.Announcement{Transaction: x.key, Writes: writes})
	cancel()
	commits := err == nil && rnd.IntN(10) > 0
	m.record(x, rows, commits)
	for _, row := range rows {
		<-m.rowLocks[row]
	}
	if !commits {
		if err == nil {
			ticket.Drop()
		}
		return
	}

	delay := time.Duration(rnd.IntN(100)) * time.Millisecond // until the node learns of the commit
	if rnd.IntN(100) == 0 {
		delay = ticketLimit + 2*time.Second
	}
	sleep(c.ctx, delay)

	ctx, cancel = context.WithTimeout(change.WithTicket(c.ctx, ticket), 5*time.Second)
	defer cancel()
	x.acknowledged = n.Commit(ctx, writes, 0) == nil
	if _, found, err := n.Get(nil, []byte(x.key)); x.acknowledged && err == nil && !found {
		c.t.Errorf("member %d has acknowledged %s, but does not have it", n.cfg.Number, x.key)
	}
}

func (m *mirrors) record(x *mirrored, rows []int, commits bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if !commits {
		m.rolledBack = append(m.rolledBack, x)
		return
	}
	for _, row := range rows {
		m.commits[row] = append(m.commits[row], x)
	}
}

// check is called after the clients have ended. No ticket may remain. Each acknowledged commit must have its keys, and
// any other commit without keys must be in a log. A key may go back only after a logged takeover.
func (m *mirrors) check(s *storm) {
	t := s.clients.t
	ended := time.Now()
	poll(t, "no ticket remains", func() error {
		for _, n := range s.running() {
			if pending, _, _ := n.counts(); pending+len(readTickets(n.fsm)) > 0 {
				return fmt.Errorf("member %d has %d commits and %d tickets", n.cfg.Number, pending, len(readTickets(n.fsm)))
			}
		}
		return nil
	})
	if took := time.Since(ended); took > 2*ticketLimit {
		t.Errorf("a ticket has remained for %v", took)
	}

	s.agree()
	table, err := s.member(1).reader.Picture()
	if err != nil {
		t.Fatal(err)
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, x := range m.rolledBack {
		if _, found := table.Entry([]byte(x.key)); found {
			t.Errorf("%s was rolled back, but has its keys", x.key)
		}
	}

	for row, commits := range m.commits {
		var next uint64 // the earliest revision of the later commits
		for _, x := range slices.Backward(commits) {
			e, found := table.Entry([]byte(x.key))
			switch {
			case !found && (x.acknowledged || !(m.takenOver[x.key] || m.lost[x.key])):
				t.Errorf("%s has committed without its keys; acknowledged: %t", x.key, x.acknowledged)
			case !found, m.late[x.key]: // after a takeover, writes are too late; on a stopping node, they are too early
			case next == 0 || e.Revision < next:
				next = e.Revision
			default:
				t.Errorf("%s has set row %d back, without a logged takeover", x.key, row)
			}
		}
	}
}
