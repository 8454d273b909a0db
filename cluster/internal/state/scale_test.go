package state

import (
	"bytes"
	"cmp"
	"fmt"
	"math"
	"math/rand/v2"
	"runtime"
	"testing"
	"time"

	"github.com/raftproxy/raftproxy/cluster/internal/command"
)

// BenchmarkScale measures each operation of a KV with 40,000 and with 400,000 keys, and reports the ratio of the times.
// It is about 12 for n log n, or more because of the processor's caches, and 100 for n squared.
func BenchmarkScale(b *testing.B) {
	best := make(map[string][2]time.Duration)
	for b.Loop() {
		for i, keys := range []int{40_000, 400_000} {
			measureOperations(b, keys, func(name string, run func()) {
				runtime.GC()
				begin := time.Now()
				run()
				times := best[name]
				times[i] = min(time.Since(begin), cmp.Or(times[i], math.MaxInt64))
				best[name] = times
			})
		}
	}

	for name, times := range best {
		ratio := float64(times[1]) / float64(times[0])
		b.ReportMetric(ratio, name+"-ratio")
		b.ReportMetric(times[1].Seconds()*1000, name+"-ms")
		if ratio > 50 {
			b.Errorf("%s takes %v with ten times the keys, instead of %v", name, times[1], times[0])
		}
	}
}

func measureOperations(b *testing.B, keys int, measure func(name string, run func())) {
	m := newMachine(b, 1, 1)
	seq := uint64(0)
	m.feed(command.Command{Kind: command.KindFeatureVersion, FeatureVersion: command.KnownFeatureVersion})
	apply := func(t command.Txn) {
		seq++
		m.feed(command.Command{
			Kind: command.KindTransaction, Origin: originOf(1, 1), Seq: seq, Low: seq, Space: command.SpaceBytes, Txn: t,
		})
	}
	do := func(o command.Operation) {
		o.Space = command.SpaceBytes
		apply(command.Txn{Then: []command.Operation{o}})
	}
	want := func(n int) {
		if got := m.spaces.keys[command.SpaceBytes].records.Len(); got != n {
			b.Fatalf("%d keys, want %d", got, n)
		}
	}
	fill := func() {
		do(command.Operation{Op: command.OpGrant, Lease: 1, Number: 1e6})
		for _, i := range rand.Perm(keys) {
			do(command.Operation{Op: command.OpSet, Key: fmt.Append(nil, "key/", i), Lease: 1})
		}
		want(keys)
	}

	first, all := []byte{0}, []byte(command.NoEnd)
	measure("put", fill)
	measure("range", func() { m.KVRange(first, all, 0) })
	measure("past", func() { m.KVRange(first, all, m.spaces.revision(command.SpaceBytes)-uint64(keys/10)) })
	measure("compare", func() {
		apply(command.Txn{
			If: []command.Condition{{
				Space: command.SpaceBytes, Target: command.Version, Relation: command.Equal, Key: first, End: all, Number: 1,
			}},
		})
	})

	var snapshot []byte
	measure("save", func() { snapshot = m.snapshot() })
	measure("verify", func() { m.VerifySnapshot(bytes.NewReader(snapshot)) })
	measure("load", func() { m.restore(bytes.NewReader(snapshot), nil) })
	want(keys)

	measure("delete", func() { do(command.Operation{Op: command.OpDelete, Key: first, End: all}) })
	want(0)
	fill()
	measure("revoke", func() { do(command.Operation{Op: command.OpRevoke, Lease: 1}) })
	want(0)

	measure("grant", func() {
		for i := range keys {
			do(command.Operation{Op: command.OpGrant, Lease: uint64(1 + i), Number: 1, Options: command.StaysEmpty})
		}
	})
	measure("expire", func() {
		for _, o := range m.Expired(Queue{Space: command.SpaceBytes}, time.Now().Add(time.Second), keys) {
			do(o)
		}
	})
}
