package simnet

import (
	"context"
	"errors"
	"io"
	"net"
	"os"
	"syscall"
	"testing"
	"testing/synctest"
	"time"
)

// world has the hosts a and b. Host b listens.
type world struct {
	*Network
	t        *testing.T
	listener net.Listener
}

func simulate(t *testing.T, test func(*testing.T, world)) {
	synctest.Test(t, func(t *testing.T) {
		n := New()
		l, err := n.Host("b").Listen(n.NewAddress())
		if err != nil {
			t.Fatal(err)
		}
		test(t, world{n, t, l})
	})
}

func (w world) dial() (net.Conn, error) {
	ctx, cancel := context.WithTimeout(w.t.Context(), time.Second)
	defer cancel()
	return w.Host("a").Dial(ctx, w.listener.Addr().String())
}

// connect returns both ends of a new connection. Their deadline is in a minute.
func (w world) connect() (a, b net.Conn) {
	a, err := w.dial()
	if err != nil {
		w.t.Fatal(err)
	}
	b, _ = w.listener.Accept()
	_ = a.SetDeadline(time.Now().Add(time.Minute))
	_ = b.SetDeadline(time.Now().Add(time.Minute))
	return a, b
}

func transfer(from, to net.Conn, size int) error {
	_, err := from.Write(make([]byte, size))
	if err == nil {
		_, err = io.ReadFull(to, make([]byte, size))
	}
	return err
}

func expect(t *testing.T, err, want error) {
	t.Helper()
	if !errors.Is(err, want) {
		t.Errorf("got %v, want %v", err, want)
	}
}

func TestThrottledLink(t *testing.T) {
	simulate(t, func(t *testing.T, w world) {
		w.SetLinks(func(string, string) Link { return Link{Delay: 50 * time.Millisecond, Rate: 100_000} })
		a1, b1 := w.connect()
		a2, b2 := w.connect()
		begin := time.Now()
		_, _ = a1.Write(make([]byte, 1e6))
		_ = a1.Close()
		expect(t, transfer(a2, b2, 100), nil)
		if took := time.Since(begin); took < 50*time.Millisecond || took > 70*time.Millisecond {
			t.Errorf("a small write took %v, want 50 to 70 ms", took)
		}

		expect(t, transfer(a2, b2, 1e6), nil)
		data, err := io.ReadAll(b1)
		if took := time.Since(begin); len(data) != 1e6 || err != nil || took.Truncate(time.Second) != 20*time.Second {
			t.Errorf("the large write: got %d bytes and %v after %v; want 1 MB after 20 s", len(data), err, took)
		}
	})
}

func TestBrokenConnections(t *testing.T) {
	simulate(t, func(t *testing.T, w world) {
		a1, b1 := w.connect()
		a2, b2 := w.connect()
		a3, b3 := w.connect()
		open := w.Host("b").Connections()
		open[0].Reset()
		open[1].Stall()
		expect(t, transfer(a1, b1, 1), syscall.ECONNRESET)
		expect(t, transfer(a3, b1, 1), syscall.ECONNRESET)
		expect(t, transfer(b3, a3, 1), nil)
		_ = a2.Close()
		expect(t, transfer(b2, b2, 1), os.ErrDeadlineExceeded)
		if left := w.Host("a").Connections(); len(left) != 1 || left[0] != open[2] {
			t.Errorf("the open connections are %v, want only the third", left)
		}
	})
}

func TestNewConnectionsFail(t *testing.T) {
	simulate(t, func(t *testing.T, w world) {
		a, b := w.connect()
		fromA := func(from, _ string) bool { return from == "a" }
		w.RefuseNew(fromA)
		_, err := w.dial()
		expect(t, err, syscall.ECONNREFUSED)
		w.DropNew(fromA)
		_, err = w.dial()
		expect(t, err, context.DeadlineExceeded)
		expect(t, transfer(a, b, 1), nil)
	})
}

func TestLargePacketsAreLost(t *testing.T) {
	simulate(t, func(t *testing.T, w world) {
		a, b := w.connect()
		w.Host("a").LoseAbove(1400)
		expect(t, transfer(a, b, 1400), nil)
		_, err := a.Write(make([]byte, 1401))
		expect(t, err, nil)
		expect(t, transfer(b, a, 5000), nil)

		w.Host("a").LoseAbove(0)
		n, err := a.Write(make([]byte, 1e6))
		expect(t, err, os.ErrDeadlineExceeded)
		if n != stalledWindow-1401 {
			t.Errorf("the stalled connection has accepted %d bytes, want %d", n, stalledWindow-1401)
		}
		_ = b.SetDeadline(time.Now().Add(time.Minute))
		_, err = b.Read(make([]byte, 1))
		expect(t, err, os.ErrDeadlineExceeded)
	})
}
