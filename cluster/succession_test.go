package cluster

import (
	"testing"
	"time"
)

func TestDecide(t *testing.T) {
	t.Parallel()
	v := func(distance, sync int) (c candidate) { // in milliseconds
		c.index, c.Distance, c.sync = 1, time.Duration(distance)*time.Millisecond, time.Duration(sync)*time.Millisecond
		return c
	}
	near, far, slow := v(0, 1), v(80, 1), v(0, 600)
	lagging, loading, avoided, unable := near, near, near, near
	lagging.age, loading.SnapshotBytes, avoided.Probation, unable.Unable = currentWithin, 1, true, true
	applying := near
	applying.table.Age = currentWithin
	type voters = []candidate // the leader is first, and has number 1
	for name, tc := range map[string]struct {
		s      situation
		voters voters
		to     uint64
		why    reason
	}{
		"equal voters":          {situation{}, voters{near, near, near}, 0, stay},
		"fast disks differ":     {situation{}, voters{v(0, 90), near, near}, 0, stay},
		"slightly closer":       {situation{}, voters{far, v(60, 1), far}, 0, stay},
		"much closer":           {situation{}, voters{far, v(40, 1), near}, 3, distant},
		"closer, but slow":      {situation{}, voters{far, slow, far}, 0, stay},
		"closer, but behind":    {situation{}, voters{far, lagging, loading}, 0, stay},
		"closer, but unfit":     {situation{}, voters{far, avoided, unable}, 0, stay},
		"chosen and far":        {situation{pinned: true}, voters{far, near, near}, 0, stay},
		"chosen and slow":       {situation{pinned: true}, voters{slow, far, near}, 3, slowerDisk},
		"two slow disks":        {situation{}, voters{slow, slow, v(0, 120)}, 3, slowerDisk},
		"all disks slow":        {situation{}, voters{slow, slow, v(0, 200)}, 0, stay},
		"fast on probation":     {situation{}, voters{slow, slow, avoided}, 0, stay},
		"probation waived":      {situation{mayWaiveProbation: true}, voters{slow, slow, avoided}, 3, slowerDisk},
		"no need to waive":      {situation{mayWaiveProbation: true}, voters{slow, avoided, near}, 3, slowerDisk},
		"far, not waived":       {situation{mayWaiveProbation: true}, voters{far, far, avoided}, 0, stay},
		"hardly closer":         {situation{}, voters{v(5, 1), near, near}, 0, stay},
		"stop, one applying":    {situation{request: stopping}, voters{near, applying, far}, 3, stopping},
		"congested, applying":   {situation{congested: true}, voters{near, applying, far}, 3, congested},
		"faster, but far":       {situation{}, voters{v(0, 110), far, far}, 0, stay},
		"stop":                  {situation{request: stopping}, voters{near, avoided, far}, 3, stopping},
		"stop, none current":    {situation{request: stopping}, voters{near, lagging, loading}, 0, stay},
		"command":               {situation{request: requested}, voters{near, lagging, avoided}, 3, requested},
		"halted":                {situation{halted: true}, voters{near, unable, avoided}, 3, halted},
		"congested":             {situation{congested: true}, voters{near, far, near}, 3, congested},
		"congested, but needed": {situation{congested: true}, voters{near, lagging, near}, 0, stay},
	} {
		for i := range tc.voters {
			tc.voters[i].number = uint64(i + 1)
		}
		tc.s.leader, tc.s.others, tc.s.voters = tc.voters[0], tc.voters[1:], len(tc.voters)
		if to, why := decide(tc.s); to.number != tc.to || why != tc.why {
			t.Errorf("%s: got member %d (%q), want %d (%q)", name, to.number, reasons[why].message,
				tc.to, reasons[tc.why].message)
		}
	}
}
