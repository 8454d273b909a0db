package admin

import (
	"fmt"
	"slices"
	"sync/atomic"
	"testing"

	"github.com/raftproxy/raftproxy/internal/picture"
)

// countingTable is a fakeTable that counts the rows that are read.
type countingTable struct {
	*fakeTable
	rows atomic.Int64
}

func (c *countingTable) Picture() (picture.Picture, error) {
	p, err := c.fakeTable.Picture()
	return countingPicture{p, &c.rows}, err
}

type countingPicture struct {
	picture.Picture
	rows *atomic.Int64
}

func (p countingPicture) Range(from, to string) (next func() (key, value []byte, ok bool)) {
	uncounted := p.Picture.Range(from, to)
	return func() (key, value []byte, ok bool) {
		p.rows.Add(1)
		return uncounted()
	}
}

// TestListReadsOnlyPrefix checks that a list does not read the keys before and after its prefix.
func TestListReadsOnlyPrefix(t *testing.T) {
	table := &countingTable{fakeTable: newTable("flag", "", "flag/", "", "flag/a", "", "flag0", "")}
	for i := range 100 {
		table.m[fmt.Sprint("cache/", i)] = ""
		table.m[fmt.Sprint("session/", i)] = ""
	}
	c := NewClient(serve(t, Options{Open: open(table)}))
	defer c.Close()

	var keys []string
	err := c.List(t.Context(), "flag/", "", func(e Entry) error { keys = append(keys, e.Key); return nil })
	if want := []string{"flag/", "flag/a"}; err != nil || !slices.Equal(keys, want) {
		t.Errorf("got %q and %v, want %q", keys, err, want)
	}
	if read := table.rows.Load(); read > 3 {
		t.Errorf("%d rows were read, want at most 3", read)
	}
}
