package transport

import (
	"bytes"
	"testing"
)

// FuzzDelta checks that any status message survives being encoded as a difference from the previous one. It also checks
// that no payload makes the decoder panic.
func FuzzDelta(f *testing.F) {
	f.Add([]byte(`{"sequence":9}`), []byte(`{"sequence":10}`))
	f.Add([]byte("aaa"), []byte("aa"))
	f.Add([]byte(""), []byte{17, 0})
	f.Add([]byte("a"), []byte{10, 10, 'b'})
	f.Fuzz(func(t *testing.T, first, second []byte) {
		if max(len(first), len(second)) > maxStatus/2 {
			return
		}

		var sender, receiver statusCodec
		for i, text := range [][]byte{first, second, second, first} {
			payload := sender.encode(StatusMessage{Number: 1, ID: 2, Text: text}, i > 0)
			got, err := receiver.decode(payload, i > 0)
			if err != nil || got.Number != 1 || got.ID != 2 || !bytes.Equal(got.Text, text) {
				t.Fatalf("status message %d is %+v, %v; want the text %q", i, got, err, text)
			}
			if i == 2 && len(payload) > 4 {
				t.Errorf("an unchanged status message needs %d bytes, want at most 4", len(payload))
			}
		}
		_, _ = receiver.decode(second, true)
	})
}
