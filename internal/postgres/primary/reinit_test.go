package primary

import (
	"strings"
	"testing"
)

// TestReinitAdvice checks which servers get the advice to run patronictl reinit, which deletes their data.
func TestReinitAdvice(t *testing.T) {
	standby := Server{State: Standby, PatroniUp: true}
	starting := Server{State: Silent, Failure: Closed, PatroniUp: true}
	stuck := progress{stuck: steadyTime}

	for name, c := range map[string]struct {
		server   Server
		progress progress
		primary  int
		want     bool
	}{
		"stuck":                    {standby, stuck, 1, true},
		"stuck without Patroni":    {Server{State: Standby}, stuck, 1, false},
		"stuck without a primary":  {standby, stuck, -1, false},
		"ahead":                    {standby, progress{ahead: true}, 1, false},
		"starting":                 {starting, progress{}, 1, true},
		"starting without Patroni": {Server{State: Silent, Failure: Closed}, progress{}, 1, false},
		"starting without primary": {starting, progress{}, -1, false},
		"unreachable":              {Server{State: Silent, Failure: Unreachable, PatroniUp: true}, progress{}, 1, false},
	} {
		v := &view{
			servers: []Server{c.server, {State: Writable}},
			past:    []past{{progress: c.progress}, {}},
			primary: c.primary,
		}
		if _, remedy := v.describe(0); remedy == "" || strings.Contains(remedy, "patronictl reinit") != c.want {
			t.Errorf("%s: the remedy is %q, want patronictl reinit in it: %v", name, remedy, c.want)
		}
	}
}
