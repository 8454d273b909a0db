// Package netloop runs event loops for network connections. A few goroutines serve thousands of connection pairs,
// and pass the received data to a Feeder. The package deals with sockets, TLS and the Go scheduler, and must not
// interpret the data.
//
// In Go, each connection would usually have its own goroutine; type Loop explains why this package is different.
// Code that runs on a loop can still be written as if it could block; see type Pair.
package netloop

import (
	"errors"
	"net"
	"sync"
	"time"
)

// Pair is a client connection and a server connection. One goroutine at a time owns the pair: it may use both ends,
// and all other data that the pair protects, without a further lock. A goroutine owns the pair while it runs Feed
// or Ended of a Feeder, and in Do. It must not block meanwhile, because it may run the loop, whose other sessions
// would have to wait. For anything that takes time, there are these methods:
//
//   - Await releases the pair until a condition is true.
//   - Unlocked releases the pair during an operation that does not use it.
//   - LeaveLoop must precede a long operation that uses the pair.
//   - Work records the duration of an operation, and calls LeaveLoop when the current turn has taken too long.
//
// If the caller runs the loop, each of them first hands the loop off to another goroutine.
//
// Before Attach, the ends use their connections directly, and the Pair is only a lock.
type Pair struct {
	changed sync.Cond
	closed  func()
	failed  func(panicked any) error

	mu      sync.Mutex // held by the owner of the pair
	loop    *Loop      // the loop that the owner also runs, or nil
	worked  int        // nanoseconds of work in this turn of the loop
	waiters int32      // number of goroutines in Await
	ended   int32      // number of ends that have ended

	Client, Server End
}

// TurnWork is the approximate limit for the work in one turn of a loop, in nanoseconds.
const TurnWork = 1_000_000

// maxFullReads is how many consecutive reads may fill the whole buffer. After more such reads, the reading goroutine
// leaves the loop.
const maxFullReads = 4

// Init initializes p with two connections. If a call of Feed panics, failed returns the error that ends this
// connection.
func (p *Pair) Init(client, server Conn, ofClient, ofServer Feeder, failed func(panicked any) error) {
	p.failed = failed
	p.changed.L = &p.mu
	p.Client.pair = p
	p.Client.conn = client
	p.Client.feeder = ofClient
	p.Server.pair = p
	p.Server.conn = server
	p.Server.feeder = ofServer
}

// Do acquires the pair, calls do, and releases the pair. The caller must not own it already.
func (p *Pair) Do(do func()) {
	p.lock(nil)
	defer p.mu.Unlock()
	do()
}

// lock acquires the pair. l is the loop that the caller runs, or nil.
func (p *Pair) lock(l *Loop) {
	p.mu.Lock()
	p.loop = l
	p.worked = 0
}

// release releases the pair, and reports whether the caller runs the loop.
func (p *Pair) release() (runsLoop bool) {
	runsLoop = p.loop != nil
	p.mu.Unlock()
	return runsLoop
}

// Await waits until ok returns true. It calls ok immediately, and again after each call of Changed.
func (p *Pair) Await(ok func() bool) {
	if ok() {
		return
	}
	p.LeaveLoop()
	for p.waiters++; !ok(); p.loop = nil {
		p.changed.Wait()
	}
	p.waiters--
}

// Changed wakes the goroutines in Await, which then check their conditions again.
func (p *Pair) Changed() {
	if p.waiters == 0 {
		return
	}
	if p.loop != nil {
		p.loop.wokeOthers = true
	}
	p.changed.Broadcast()
}

// Unlocked releases the pair while it calls do, which may take any time and must not use the pair.
func (p *Pair) Unlocked(do func()) {
	p.LeaveLoop()
	p.mu.Unlock()
	defer p.lock(nil)
	do()
}

// LeaveLoop hands the loop off to another goroutine if the caller runs it.
func (p *Pair) LeaveLoop() {
	if l := p.loop; l != nil {
		l.endTurn()
		l.preferParking() // this goroutine, and those that it waits for, need the processor
		p.loop = nil
		l.handOff()
	}
}

// OnLoop reports whether the owner of the pair also runs the loop, so that other pairs have to wait for it.
func (p *Pair) OnLoop() bool { return p.loop != nil }

// Work records work that takes about ns nanoseconds, and leaves the loop if the turn has become too long. Call it
// wherever the amount of work depends on data from a peer. A single operation that is longer than a turn needs a
// LeaveLoop before it.
func (p *Pair) Work(ns int) {
	if p.loop != nil {
		p.worked += ns
		if p.worked > TurnWork {
			p.LeaveLoop()
		}
	}
}

// Clock returns the time since the process started. If the caller runs a loop, Clock returns the time at which the
// current turn began, which costs nothing.
func (p *Pair) Clock() time.Duration {
	if l := p.loop; l != nil {
		return l.lastClock
	}
	return clock()
}

// Shutdown shuts down both connections in both directions. This wakes all goroutines that read or write them.
func (p *Pair) Shutdown() {
	p.Client.shutdown()
	p.Server.shutdown()
	p.Changed()
}

// ShutdownClient shuts down the client connection in both directions. The server connection stays open.
func (p *Pair) ShutdownClient() {
	p.Client.shutdown()
	p.Changed()
}

// Attach registers the sockets with a loop, which passes all further data to the Feeders. Once both sockets are
// registered, Attach writes a welcome message to the client. When both ends have ended, the loop closes the sockets,
// and then calls the function closed. If Attach returns an error, the caller still owns the connections, which are
// unchanged.
func (p *Pair) Attach(l *Loop, welcome []byte, closed func()) error {
	ends := [2]*End{&p.Server, &p.Client}
	var conns [2]net.Conn
	p.Do(func() {
		for i, e := range ends {
			e.feeding = true // prevents feeding until Attach is complete
			conns[i], _ = e.conn.(net.Conn)
		}
	})

	for i, e := range ends {
		if err := e.watch(l, conns[i]); err != nil {
			for _, e := range ends[:i] {
				e.unwatch()
			}
			return err
		}
	}

	_, err := conns[1].Write(welcome)
	p.Do(func() {
		if p.Client.isShutdown && err == nil {
			err = net.ErrClosed
		}
		if err != nil {
			return // the caller keeps the connections
		}
		p.closed = closed
		for _, e := range ends {
			e.useSocket()
		}
	})

	if err != nil {
		for _, e := range ends {
			e.unwatch()
		}
		return errors.Join(ErrGone, err)
	}

	// Feed the data that has already arrived. Feeding the client's data may take a long time, so another goroutine does
	// that.
	go p.Client.start()
	p.Server.start()
	return nil
}

// ErrGone means that a connection ended before the loop took it over.
var ErrGone = errors.New("the connection has ended")
