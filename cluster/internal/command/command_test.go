package command

import (
	"bytes"
	"encoding/hex"
	"errors"
	"reflect"
	"strings"
	"testing"
)

// sampleWrite returns a write with all fields set.
func sampleWrite(ops ...Operation) Command {
	return Command{Kind: KindWrite, Origin: 0x0102030405060708, Seq: 3, Low: 2, Time: 300, Txn: Txn{Then: ops}}
}

const writeHead = "01 01 0102030405060708 03 02 ac02 00 "

var commands = []struct {
	c   Command
	hex string
}{
	{sampleWrite(put("k", "v")), writeHead + "01 01 00 01 6b 01 76"},
	{sampleWrite(put("", "")), writeHead + "01 01 00 00 00"},
	{sampleWrite(del("ab")), writeHead + "01 02 00 02 6162"},
	{sampleWrite(put("k", "v"), del("ab"), put("", "")), writeHead + "03 01 00 01 6b 01 76 02 00 02 6162 01 00 00 00"},
	{Command{Kind: KindRegister, Origin: 2, Replaces: 3, Member: Member{ID: 1, Address: "a:1"}},
		"01 02 0000000000000001 0000000000000002 0000000000000003 03 613a31"},
	{Command{Kind: KindSetMember, Member: Member{Number: 5, ID: 1, Added: 300, Address: "a:1"}},
		"01 03 05 0000000000000001 ac02 03 613a31"},
	{Command{Kind: KindAddMember, Member: Member{Number: 5, ID: 1, Added: 300, Address: "a:1", Role: Learner}},
		"01 06 05 0000000000000001 ac02 03 613a31 02"},
	{Command{Kind: KindSetRole, Member: Member{ID: 1, Role: Joining}}, "01 07 0000000000000001 01"},
	{Command{Kind: KindRemoveMember, Member: Member{ID: 1}}, "01 04 0000000000000001"},
	{Command{Kind: KindLimit, Txn: Txn{Then: []Operation{{Op: OpLimit, Key: []byte("quota"), Number: 300}}}},
		"01 05 05 71756f7461 ac02"},
	{Command{Kind: KindFeatureVersion, FeatureVersion: 4, Revision: 300}, "01 08 04 ac02"},
	{Command{Kind: KindTransaction, Origin: 1, Seq: 3, Low: 2, Txn: Txn{Then: []Operation{
		{Op: OpCount, Key: []byte("k"), End: []byte{}, Value: []byte{}, Number: 5, TTL: 300},
	}}}, "01 09 0000000000000001 03 02 00 00 00 01 0b 00 00 01 6b 00 00 00 00 05 ac02 00"},
	{Command{
		Kind:   KindTransaction,
		Origin: 0x0102030405060708,
		Seq:    3,
		Low:    2,
		Time:   300,
		Space:  SpaceLocks,
		Txn: Txn{
			If: []Condition{{
				Target: LeaseID, Relation: Less, Space: SpaceBytes, Key: []byte("k"), End: []byte("l"),
				Value: []byte("v"), Number: 300,
			}},
			Then: []Operation{{
				Op: OpSet, Options: WithGranted, Space: SpaceTable, Key: []byte("k"), End: []byte{}, Value: []byte("v"),
				Lease: 1, Renewal: 2, Number: 3,
			}},
			Else: []Operation{{
				Op: OpTransaction, Space: SpaceTable, Key: []byte{}, End: []byte{}, Value: []byte{}, Inner: &Txn{},
			}},
		},
	}, "01 09 0102030405060708 03 02 ac02 01 01 05 03 02 01 6b 01 6c 01 76 ac02 01 01 04 00 01 6b 00 01 76 01 02 03 01 " +
		"04 00 00 00 00 00 00 00 00 00 00 00"},
}

func decodeCommand(b []byte) (c Command, err error) {
	err = c.Decode(b)
	if len(c.Txn.Then) == 0 {
		c.Txn.Then = nil
	}
	return c, err
}

func unhex(t *testing.T, text string) []byte {
	t.Helper()
	b, err := hex.DecodeString(strings.ReplaceAll(text, " ", ""))
	if err != nil {
		t.Fatal(err)
	}
	return b
}

// TestCommandBytes compares encoded commands with fixed bytes, to detect accidental changes of the format.
func TestCommandBytes(t *testing.T) {
	for _, tc := range commands {
		want := unhex(t, tc.hex)
		if got := Append(nil, &tc.c); !bytes.Equal(got, want) {
			t.Errorf("encoding %+v: got % x, want % x", tc.c, got, want)
		}
		if got, err := decodeCommand(want); err != nil || !reflect.DeepEqual(got, tc.c) {
			t.Errorf("decoding % x: got %+v, %v; want %+v", want, got, err, tc.c)
		}

		for n := range want {
			if _, err := decodeCommand(want[:n]); err == nil {
				t.Errorf("decoding the truncated command % x: got no error", want[:n])
			}
		}
		if _, err := decodeCommand(append(bytes.Clone(want), 0)); !errors.Is(err, ErrDamaged) {
			t.Errorf("decoding with an extra byte: got %v, want ErrDamaged", err)
		}
	}
}

func TestCommandRefused(t *testing.T) {
	const origin = "01 01 0000000000000001 "
	for name, h := range map[string]string{
		"no origin":                     "01 01 0000000000000000 01 01 00 00 01 02 00 00",
		"no low":                        origin + "01 00 00 00 01 02 00 00",
		"low above sequence":            origin + "01 02 00 00 01 02 00 00",
		"low too far below":             origin + "818004 01 00 00 01 02 00 00",
		"sequence out of reach":         origin + "ffffffffffffffffff01 ffffffffffffffffff01 00 00 01 02 00 00",
		"no operations":                 origin + "01 01 00 00 00",
		"fewer operations than counted": origin + "01 01 00 00 02 02 00 00",
		"more operations than counted":  origin + "01 01 00 00 01 02 00 00 02 00 00",
		"more operations than fit":      origin + "01 01 00 00 ffffffff7f 02 00 00",
		"key beyond the end":            origin + "01 01 00 00 01 02 00 05 61",
		"value beyond the end":          origin + "01 01 00 00 01 01 00 00 05 61",
		"key longer than allowed":       origin + "01 01 00 00 01 02 00 ffffffff7f",
		"number of eleven bytes":        origin + "ffffffffffffffffffffff01 01 00 00 01 02 00 00",
		"registration without member":   "01 02 0000000000000000 0000000000000002 0000000000000003 00",
		"member without number":         "01 03 00 0000000000000001 00 00",
	} {
		if c, err := decodeCommand(unhex(t, h)); !errors.Is(err, ErrDamaged) {
			t.Errorf("%s: got %+v, %v; want ErrDamaged", name, c, err)
		}
	}

	// Commands in the format of a later version must not be reported as damaged.
	for name, h := range map[string]string{
		"format":     "02 01 0000000000000001 01 01 00 00 01 02 00 00",
		"kind":       "01 0a 0000000000000001",
		"conditions": origin + "01 01 00 01 01 02 00 00",
		"operation":  origin + "01 01 00 00 01 03 00 00",
		"key space":  origin + "01 01 00 00 01 02 01 00",
	} {
		var version *VersionError
		if c, err := decodeCommand(unhex(t, h)); !errors.As(err, &version) || !strings.Contains(err.Error(), name) {
			t.Errorf("an unknown %s: got %+v, %v; want a VersionError that names it", name, c, err)
		}
	}
}

// TestCountIsBounded checks that the decoder does not trust a command's operation count, for which it allocates memory.
// The count must fit both a fixed limit and the length of the command.
func TestCountIsBounded(t *testing.T) {
	c := sampleWrite(make([]Operation, maxOperations)...)
	for i := range c.Txn.Then {
		c.Txn.Then[i].Op = OpDelete
	}
	if _, err := decodeCommand(Append(nil, &c)); err != nil {
		t.Error(err)
	}

	c.Txn.Then = append(c.Txn.Then, del(""))
	if _, err := decodeCommand(Append(nil, &c)); !errors.Is(err, ErrDamaged) {
		t.Errorf("one operation too many: got %v, want ErrDamaged", err)
	}
}

func FuzzCommand(f *testing.F) {
	for _, tc := range commands {
		f.Add(Append(nil, &tc.c))
	}

	f.Fuzz(func(t *testing.T, b []byte) {
		c, err := decodeCommand(b)
		if err != nil {
			return
		}

		// Encoding and decoding the command again must not change it.
		again, err := decodeCommand(Append(nil, &c))
		if err != nil || !reflect.DeepEqual(c, again) {
			t.Fatalf("%+v became %+v (%v)", c, again, err)
		}
		if c.Kind == KindWrite && (c.Low == 0 || c.Low > c.Seq || c.Seq-c.Low >= WindowSize) {
			t.Fatalf("the state machine cannot check sequence %d with low %d for duplicates", c.Seq, c.Low)
		}
	})
}

func put(key, value string) Operation {
	return Operation{Op: OpSet, Key: []byte(key), Value: []byte(value), Options: KeepLease}
}

func del(key string) Operation { return Operation{Op: OpDelete, Key: []byte(key)} }
