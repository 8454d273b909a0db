package client_test

import (
	"encoding/binary"
	"errors"
	"io"
	"net"
	"os"
	"path/filepath"
	"testing"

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
		t.Errorf("%+v", err)
	}
}
