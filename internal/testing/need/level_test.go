package need

import "testing"

func TestChooseLevel(t *testing.T) {
	for _, c := range []struct {
		short     bool
		requested level
		flag      string
		want      level // empty for an error
	}{
		{flag: "test.timeout", want: quick},
		{flag: "test.run", want: night},
		{flag: "test.bench", want: night},
		{flag: "test.fuzz", want: night},
		{flag: "cluster.rounds", want: night},
		{flag: "test.timeout", requested: night, want: night},
		{flag: "test.run", requested: ci, want: ci},
		{flag: "test.run", requested: quick, want: quick},
		{flag: "test.run", requested: ci, short: true, want: quick},
		{flag: "test.run", requested: "nightly"},
	} {
		got, err := chooseLevel(c.short, c.requested, []string{"test.paniconexit0", c.flag})
		if got != c.want || (err != nil) != (c.want == "") {
			t.Errorf("%+v: got %q, %v", c, got, err)
		}
	}
}
