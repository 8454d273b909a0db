package main

import (
	"testing"

	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
)

// TestPostgresIsInstalled is in the first package that "go test ./..." reports. Otherwise a missing server would show
// only after minutes of tests that do not need it.
func TestPostgresIsInstalled(t *testing.T) {
	if _, err := pgtest.BinDir(); err != nil {
		t.Fatal(err)
	}
}
