package primary

import (
	"reflect"
	"testing"
)

// votes returns a ballot from one character for each member: "d" for down, "u" for up, and "." for no opinion.
func votes(text string) (b ballot) {
	for i, opinion := range text {
		switch opinion {
		case 'd':
			b.Down = append(b.Down, uint64(i+1))
		case 'u':
			b.Up = append(b.Up, uint64(i+1))
		}
	}
	return b
}

// membersOf returns members from one character for each: "+" if it is reachable, "-" if not, and "n" if it is reachable
// but does not vote. The first one is this node.
func membersOf(text string) (all []Member) {
	for i, m := range text {
		all = append(all, Member{Number: uint64(i + 1), Self: i == 0, Votes: m != 'n', Reachable: m != '-'})
	}
	return all
}

func TestBallotWith(t *testing.T) {
	for _, c := range []struct {
		name, before string
		down         bool
		want         string
	}{
		{"the node opens a ballot", "...", true, "d.."},
		{"it objects", ".d.", false, "ud."},
		{"it changes its opinion", "ddu", false, "udu"},
		{"the last complaint is withdrawn", "duu", false, "..."},
		{"a former member loses its opinion", "...d", true, "d.."},
	} {
		if got := votes(c.before).with(membersOf("+++"), c.down); !reflect.DeepEqual(got, votes(c.want)) {
			t.Errorf("%s: %+v, want %s", c.name, got, c.want)
		}
	}
}

func TestBallotCount(t *testing.T) {
	for _, c := range []struct {
		name, ballot, members string
		want                  tally
	}{
		{"the node counts itself before it has voted", ".d.", "+++", tally{quorum: true, majority: true}},
		{"it always reaches itself", "d..", "-+-", tally{quorum: true, cast: true}},
		{"an objection", "du.", "+++", tally{quorum: true, cast: true, objectors: []uint64{2}}},
		{"unreachable members have no opinion", "ddu", "+--", tally{cast: true}},
		{"a member without a vote only objects", "ddu..", "+nn--", tally{cast: true, objectors: []uint64{3}}},
	} {
		if got := votes(c.ballot).count(membersOf(c.members)); !reflect.DeepEqual(got, c.want) {
			t.Errorf("%s: %+v, want %+v", c.name, got, c.want)
		}
	}
}
