package proxy

import (
	"testing"
	"time"
)

// TestFallbackDetection checks which connections without TLS count as the second attempt of a refused client.
func TestFallbackDetection(t *testing.T) {
	var r tlsRefusals
	now := time.Now()
	refused, other := clientIdentity{host: "a"}, clientIdentity{host: "b"}
	expect := func(what string, client clientIdentity, want transport) {
		t.Helper()
		if got := r.classifyPlain(client, now); got != want {
			t.Errorf("%s: got %d, want %d", what, got, want)
		}
	}
	r.noteBinding(refused, now)
	r.noteBinding(refused, now)
	expect("another client", other, transportPlain)
	expect("first connection of a pool", refused, transportFellBack)
	expect("second connection of a pool", refused, transportFellBack)
	expect("more connections than refusals", refused, transportPlain)

	r.noteBinding(refused, now)
	now = now.Add(fallbackWindow + time.Second)
	expect("long after the refusal", refused, transportPlain)

	for range 2 * maxBindingRefusals {
		r.noteBinding(other, now)
	}
	r.noteBinding(refused, now)
	if len(r.pending) > maxBindingRefusals {
		t.Errorf("%d refusals are remembered", len(r.pending))
	}
	expect("after many refusals", refused, transportFellBack)
}
