package faults

import (
	"testing"

	"github.com/raftproxy/raftproxy/internal/testing/e2e"
)

func TestMain(m *testing.M) { e2e.Main(m) }
