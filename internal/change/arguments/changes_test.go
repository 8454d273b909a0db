package arguments

import (
	"encoding/json"
	"math"
	"reflect"
	"testing"
	"time"

	"github.com/raftproxy/raftproxy/internal/change"
)

func TestAdd(t *testing.T) {
	for _, tc := range []struct {
		key, n, ttl, state string
		amount             int64
		last               time.Duration
	}{
		{"k", "1", "NULL", "", 1, 0}, {"", " -9223372036854775808 ", "2.5", "", math.MinInt64, 2500 * time.Millisecond},
		{"NULL", "1", "NULL", "22004", 0, 0}, {"k", "NULL", "NULL", "22004", 0, 0},
		{"k", "1.5", "NULL", "22P02", 0, 0}, {"k", "9223372036854775808", "NULL", "22003", 0, 0},
		{"k", "1", "0", "22023", 0, 0}, {"k", "1", "-5", "22023", 0, 0}, {"k", "1", "1e-12", "22023", 0, 0},
		{"k", "1", "Infinity", "22023", 0, 0}, {"k", "1", "", "22023", 0, 0},
	} {
		c, e := Add(text(tc.key), text(tc.n), text(tc.ttl))
		want := change.Change{Kind: change.Add, Key: text(tc.key), Amount: tc.amount, TTL: tc.last}
		if (e != nil && e.State != tc.state) || (e == nil && (tc.state != "" || !reflect.DeepEqual(c, want))) {
			t.Errorf("Add(%s, %s, %s) = %+v, %v; want %+v, or SQLSTATE %q", tc.key, tc.n, tc.ttl, c, e, want, tc.state)
		}
	}
}

func TestCompareAndSetAll(t *testing.T) {
	c, e := CompareAndSetAll(text(`{"b": null, "": ""}`), text(` {"é": "old", "\u00e9": "a\n\"", "c": null}`))
	want := change.Change{Kind: change.CompareAndSetAll,
		Conditions: []change.Pair{{Key: text(""), Value: text("")}, {Key: text("b")}},
		Writes:     []change.Pair{{Key: text("c")}, {Key: text("é"), Value: text("a\n\"")}}}
	if e != nil || !reflect.DeepEqual(c, want) {
		t.Errorf("valid objects: got %+v, %v; want %+v", c, e, want)
	}

	for object, state := range map[string]string{
		"NULL": "22004", "null": "22023", "[]": "22023", `"a"`: "22023", "1": "22023", "": "22023", "{} {}": "22023",
		"{\"a\": \"\xff\"}": "22023",
		`{"a": 1}`:          "22023", `{"a": true}`: "22023", `{"a": {}}`: "22023", `{"a": ["b"]}`: "22023",
	} {
		for _, args := range [][2]string{{object, "{}"}, {"{}", object}} {
			if _, e := CompareAndSetAll(text(args[0]), text(args[1])); e == nil || e.State != state {
				t.Errorf("the arguments %q: got %v, want SQLSTATE %s", args, e, state)
			}
		}
	}
}

func FuzzCompareAndSetAll(f *testing.F) {
	f.Add([]byte(`{"a": "1", "b": null, "": ""}`))
	f.Fuzz(func(t *testing.T, object []byte) {
		c, e := CompareAndSetAll(text("{}"), object)
		if e != nil {
			return
		}

		got := map[string]any{}
		for _, p := range c.Writes {
			got[string(p.Key)] = nil
			if p.Value != nil {
				got[string(p.Key)] = string(p.Value)
			}
		}

		var want map[string]any
		if json.Unmarshal(object, &want) == nil && !reflect.DeepEqual(got, want) {
			t.Errorf("the writes for %q are %v, want %v", object, got, want)
		}
	})
}
