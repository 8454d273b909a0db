package client_test

import (
	"encoding/binary"
	"errors"
	"io"
	"net"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/raftproxy/raftproxy/client"
	"github.com/raftproxy/raftproxy/shm"
)

// TestOldNode calls a function on a node that responds like a version without it.
func TestOldNode(t *testing.T) {
	dir, err := os.MkdirTemp("", "client") // short enough for a socket
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = os.RemoveAll(dir) }()

	options := shm.Options{Path: filepath.Join(dir, "table"), Socket: filepath.Join(dir, "socket")}
	w, err := shm.Create(options)
	if err != nil {
		t.Fatal(err)
	}
	defer w.Close()

	// The node answers any request with "undefined function".
	l, err := net.Listen("unix", options.Socket)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = l.Close() }()
	go func() {
		c, err := l.Accept()
		if err != nil {
			return
		}
		defer func() { _ = c.Close() }()
		const response = "C42883\x00Mthere is no function \"raftable_add\" with 3 arguments\x00"
		_, _ = c.Write(append(binary.LittleEndian.AppendUint32(nil, uint32(len(response))), response...))
		_, _ = io.Copy(io.Discard, c)
	}()

	table, err := client.Open(options.Path)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = table.Close() }()

	_, err = table.Add(t.Context(), []byte("k"), 1, 0)
	var e *client.Error
	if !errors.As(err, &e) || e.State != "42883" || e.Hint != "Upgrade the node." {
		t.Errorf("Add on an old node: got %+v, want 42883 with the hint to upgrade", err)
	}
}

// TestExpiry checks that both writes with a ttl make their key expire, and that 0 does not mean "forever".
func TestExpiry(t *testing.T) {
	table := must(client.Open(segmentPath()))
	defer func() { _ = table.Close() }()
	ctx, value := t.Context(), []byte("v")

	for key, write := range map[string]func(key []byte, ttl time.Duration) error{
		"expiry/set": func(key []byte, ttl time.Duration) error { return table.SetExpiring(ctx, key, value, ttl) },
		"expiry/cas": func(key []byte, ttl time.Duration) error {
			_, err := table.CompareAndSetExpiring(ctx, key, nil, value, ttl)
			return err
		},
	} {
		var e *client.Error
		if err := write([]byte(key), 0); !errors.As(err, &e) || e.State != "22023" {
			t.Errorf("%s with a ttl of 0: got %v, want 22023", key, err)
		}

		if err := write([]byte(key), time.Hour); err != nil {
			t.Fatal(err)
		}
		changes, _, err := table.Changes(ctx, 0, []byte(key), 0)
		if err != nil || len(changes) != 1 || changes[0].Token == 0 {
			t.Errorf("%s: got %+v and %v, want one key with the token of its expiry", key, changes, err)
		}
		if err := table.Delete(ctx, []byte(key)); err != nil {
			t.Fatal(err)
		}
	}
}
