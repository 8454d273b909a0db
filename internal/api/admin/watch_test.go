package admin

import (
	"errors"
	"slices"
	"testing"

	"github.com/raftproxy/raftproxy/internal/sqlstate"
)

// TestWatchFromElsewhere continues a watch at a revision that the node has not reached.
func TestWatchFromElsewhere(t *testing.T) {
	table := newTable()
	c := NewClient(serve(t, Options{Open: open(table)}))
	defer c.Close()
	since, enough := uint64(7), errors.New("enough")
	table.err = stateError(sqlstate.SnapshotTooOld)
	var lines []string
	err := c.Watch(t.Context(), "", &since, func(line []byte) error {
		if lines = append(lines, string(line)); len(lines) == 2 {
			return enough
		}
		return nil
	})
	if want := []string{"{\"revision\":7}\n", "{\"revision\":0,\"lost\":true}\n"}; !errors.Is(err, enough) || !slices.Equal(lines, want) {
		t.Errorf("%q, %v", lines, err)
	}
	table.err = stateError(sqlstate.ObjectNotInPrerequisiteState)
	err = c.Watch(t.Context(), "", &since, func(line []byte) error { return errors.New(string(line)) })
	if f := (*Failure)(nil); !errors.As(err, &f) || f.State != sqlstate.ObjectNotInPrerequisiteState {
		t.Errorf("without a leader: %v", err)
	}
}
