package primary

import (
	"strings"
	"testing"
)

// TestStuckStandbyRemedy checks that only a standby with Patroni gets the advice to run patronictl.
func TestStuckStandbyRemedy(t *testing.T) {
	for _, patroni := range []bool{false, true} {
		v := &view{
			servers: []Server{{State: Standby, PatroniUp: patroni}},
			past:    []past{{progress: progress{stuck: steadyTime}}},
		}
		if _, remedy := v.unfit(0); remedy == "" || strings.Contains(remedy, "patronictl reinit") != patroni {
			t.Errorf("with Patroni: %v, the remedy is %q", patroni, remedy)
		}
	}
}
