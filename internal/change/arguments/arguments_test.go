package arguments

import (
	"math"
	"strings"
	"testing"
	"time"

	"github.com/raftproxy/raftproxy/internal/sqlstate"
)

func text(s string) []byte {
	if s == "NULL" {
		return nil
	}
	return []byte(s)
}

func TestLease(t *testing.T) {
	const nobody = math.MaxUint64
	for _, tc := range []struct {
		ttl, token string
		last       time.Duration
		number     uint64
	}{
		{"NULL", "NULL", 10 * time.Second, 0},
		{"2.5", "17", 2500 * time.Millisecond, 17},
		{"-1", "0", -time.Second, nobody},
		{"inf", "-3", 0, nobody},
		{"nan", "x", 0, nobody},
		{"1e300", "18446744073709551615", 0, nobody},
	} {
		if last, number := Lease(text(tc.ttl), text(tc.token)); last != tc.last || number != tc.number {
			t.Errorf("Lease(%s, %s) = %v, %d; want %v, %d", tc.ttl, tc.token, last, number, tc.last, tc.number)
		}
	}
}

func TestLock(t *testing.T) {
	for _, tc := range []struct {
		name, timeout, state string
		wait                 time.Duration
	}{
		{"a", "NULL", "", time.Minute}, {"", "0", "", 0}, {strings.Repeat("é", 512), " 1500 ", "", 1500 * time.Millisecond},
		{"a", "-1", "22023", 0}, {"a", "soon", "22P02", 0}, {"a", "99999999999999999999", "22003", 0},
		{"NULL", "0", "22004", 0}, {strings.Repeat("é", 513), "0", "22001", 0},
	} {
		wait, e := Lock(text(tc.name), text(tc.timeout), time.Minute)
		if e == nil {
			e = &sqlstate.Error{}
		}
		if wait != tc.wait || e.State != tc.state {
			t.Errorf("Lock(%s, %s) = %v, SQLSTATE %q; want %v, %q", tc.name, tc.timeout, wait, e.State, tc.wait, tc.state)
		}
	}
}

func TestChanges(t *testing.T) {
	for _, tc := range []struct {
		since, timeout string
		from           int64 // the expected value of since; -1 stands for nil
		wait           time.Duration
	}{{"NULL", "NULL", -1, 0}, {"5", "30000", 5, 30 * time.Second}, {"-5", "0", 0, 0}} {
		since, _ := Integer(text(tc.since))
		timeout, _ := Integer(text(tc.timeout))
		from, wait, e := Changes(since, timeout)
		if e != nil || (from == nil) != (tc.from < 0) || (from != nil && *from != uint64(tc.from)) || wait != tc.wait {
			t.Errorf("Changes(%s, %s) = %v, %v, %v; want %d, %v, nil", tc.since, tc.timeout, from, wait, e, tc.from, tc.wait)
		}
	}

	negative := int64(-1)
	if _, _, e := Changes(nil, &negative); e == nil || e.State != "22023" {
		t.Errorf("a negative timeout: got %v, want SQLSTATE 22023", e)
	}
}
