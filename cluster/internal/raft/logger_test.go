package raft

import (
	"bytes"
	"testing"

	"github.com/rs/zerolog"

	"github.com/raftproxy/raftproxy/internal/sys/repeats"
)

func TestRaftLogger(t *testing.T) {
	var out bytes.Buffer
	target := zerolog.New(&out).Level(zerolog.InfoLevel)
	l := &raftLogger{pkg: "raft", target: func() *zerolog.Logger { return &target }, errors: repeats.Filter{Lines: 1}}

	l.Debugf("debug %d", 1)
	l.Infof("info %d", 1)
	l.Warningf("warning %d", 1)
	l.Errorf("error %d\n", 1)
	l.Errorf("error %d\n", 2) // suppressed, since it follows the same message too soon
	l.Errorf("other error %d", 1)
	err := NoPanic(func() error {
		l.Panicf("panic %d", 1)
		return nil
	})
	if err == nil || err.Error() != "panic 1" {
		t.Errorf("Panicf: got %v, want a panic with \"panic 1\"", err)
	}

	want := `{"level":"warn","package":"raft","message":"error 1"}
{"level":"warn","package":"raft","message":"other error 1"}
{"level":"error","package":"raft","message":"panic 1"}
`
	if out.String() != want {
		t.Errorf("the log has\n%swant\n%s", &out, want)
	}
}
