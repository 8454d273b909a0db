package main

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"syscall"
	"time"
)

// This file has the scenarios in which the Patroni of the primary stalls or dies. Replication is asynchronous,
// and Patroni has its default timing.

// The setups that are compared.
var (
	ownStore    = options{name: "own", demotes: true}
	otherStore  = options{name: "etcd", etcd: true}
	withHAProxy = options{name: "haproxy", etcd: true, haproxy: true}
)

const (
	shortStall = 12 * time.Second // causes no failover
	longStall  = 45 * time.Second // causes a failover
)

// The least times after which HAProxy closes a server, plus a second for a node to notice.
const (
	refusedLimit = 7 * time.Second
	hangingLimit = 16 * time.Second
)

// stallsWith returns the scenarios for a setup.
func stallsWith(setup options) []scenario {
	with := func(name string) options {
		o := setup
		o.name = name + "-" + setup.name
		o.timing = timing{TTL: 30, LoopWait: 10, RetryTimeout: 10}
		o.patience = longStall
		return o
	}
	signalPatroni := func(m *machine, sig syscall.Signal) { m.services["patroni"].signal(sig) }
	return []scenario{
		{with("long-stall"), func(t *trial) { t.stallUntilFailover(false) }},
		{with("isolated-stall"), func(t *trial) { t.stallUntilFailover(true) }},
		{with("dead-patroni"), killUnreplicated},
		{with("short-stall"), func(t *trial) { t.stallBriefly(signalPatroni) }},
		{with("machine-stall"), func(t *trial) { t.stallBriefly((*machine).signalAll) }},
	}
}

// measureStalls runs each scenario several times with each setup.
func measureStalls(ctx context.Context, binary string) error {
	var all []scenario
	for round := range *rounds {
		for _, setup := range []options{ownStore, otherStore, withHAProxy} {
			setup.name += fmt.Sprint("-", round+1)
			all = append(all, stallsWith(setup)...)
		}
	}
	return runScenarios(ctx, binary, all)
}

// awaitRenewal waits until the Patroni of the primary has begun a new cycle, in which it renews the leader key.
func (t *trial) awaitRenewal() {
	var first int64
	t.await("the leader key is renewed", stepLimit, func() error {
		var status struct {
			Read int64 `json:"dcs_last_seen"`
		}
		err := t.primary.call(t.ctx, http.MethodGet, "/patroni", nil, &status)
		if first == 0 {
			first = status.Read
		}
		if err == nil && status.Read == first {
			return errors.New("the cycle has not begun")
		}
		return err
	})
}

// stallBriefly suspends processes shortly before a renewal is due. No session may end.
func (t *trial) stallBriefly(signal func(*machine, syscall.Signal)) {
	t.awaitRenewal()
	t.observe(7 * time.Second)

	began := time.Now()
	signal(t.primary, syscall.SIGSTOP)
	t.observe(shortStall)
	signal(t.primary, syscall.SIGCONT)
	t.observe(refusedLimit)
	t.expectKept(began, t.clients)
}

// stallUntilFailover suspends the Patroni of the primary until another member leads. The old primary must be closed as
// soon as with HAProxy.
func (t *trial) stallUntilFailover(isolated bool) {
	patroni := t.primary.services["patroni"]
	t.awaitRenewal()

	began := time.Now()
	patroni.signal(syscall.SIGSTOP)
	t.lossy = isolated
	if isolated {
		t.isolate(t.primary)
	}

	t.awaitLeader(t.standby, t.spare)
	t.observe(time.Until(began.Add(longStall)))
	t.expectClosed(t.primary, began.Add(hangingLimit))

	if isolated {
		t.reconnect(t.primary)
	}
	patroni.signal(syscall.SIGCONT)
}

// killUnreplicated kills the Patroni of the primary just after a renewal, while the standbys receive no WAL. The old
// primary must be closed as soon as with HAProxy, although its leader key is still valid.
func killUnreplicated(t *trial) {
	t.awaitRenewal()
	unblock := t.blockReplication(t.standby, t.spare)

	began := time.Now()
	t.lossy = true
	t.stop("patroni", syscall.SIGKILL, t.primary)
	t.awaitLeader(t.standby, t.spare)
	t.expectClosed(t.primary, began.Add(refusedLimit))
	unblock()
	t.start("patroni", t.primary)
}
