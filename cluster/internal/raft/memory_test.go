package raft

import "testing"

// TestLibraryLimitsAreSet fails if a new version of the library has renamed or changed its limits. In that case,
// find them in the library and adapt memory.go.
func TestLibraryLimitsAreSet(t *testing.T) {
	if errMemoryLimits != nil {
		t.Fatal(errMemoryLimits)
	}
	if collectApplied != 1 || readAhead != 8 {
		t.Errorf("the limits are %d and %d, want 1 and 8", collectApplied, readAhead)
	}
}

// TestUnknownMemoryLimit checks that setLimit returns an error, and changes nothing, if one of dragonboat's limit
// variables does not have the expected default. A value of 0 simulates a dragonboat version that has renamed the
// variable. Another value simulates a version in which the variable may have a new meaning.
func TestUnknownMemoryLimit(t *testing.T) {
	for _, found := range []uint64{0, 50} {
		limit := found
		if err := setLimit("name", &limit, 100, 1); err == nil || limit != found {
			t.Errorf("a limit of %d became %d (%v), want it unchanged and an error", found, limit, err)
		}
	}
}
