package raft

import (
	"errors"
	"io"

	sm "github.com/lni/dragonboat/v4/statemachine"
)

// StateMachine receives the committed commands. Its methods are called one at a time, except that
// SaveSnapshot runs concurrently with the others.
type StateMachine interface {
	// Apply applies commands in log order. It must not retain them.
	Apply([]Entry)
	// PrepareSnapshot captures the state for SaveSnapshot.
	PrepareSnapshot() any
	// SaveSnapshot writes a state that PrepareSnapshot has returned. It must return ErrSnapshotStopped if stop is
	// closed, and ErrSnapshotAborted after any other failure. If it returned a different error, the library would end
	// the process.
	SaveSnapshot(state any, w io.Writer, stop <-chan struct{}) error
	// RestoreSnapshot replaces the state. The only error that it may return is ErrSnapshotStopped.
	RestoreSnapshot(r io.Reader, stop <-chan struct{}) error
}

// Verifier is a StateMachine that verifies new snapshots, whether this member has saved or received them.
type Verifier interface {
	// VerifySnapshot reads the content of a snapshot. If it returns an error, the snapshot is removed, and the previous
	// snapshot and the log are kept. It runs concurrently with the methods of StateMachine.
	VerifySnapshot(r io.Reader) error
}

// Entry is a committed command with its index in the log.
type Entry = sm.Entry

// Errors that SaveSnapshot and RestoreSnapshot may return.
var (
	ErrSnapshotStopped = sm.ErrSnapshotStopped
	ErrSnapshotAborted = sm.ErrSnapshotAborted
)

// applier adapts a StateMachine to the library.
type applier struct{ StateMachine }

var _ sm.IConcurrentStateMachine = applier{}

func newApplier(to StateMachine) sm.CreateConcurrentStateMachineFunc {
	return func(uint64, uint64) sm.IConcurrentStateMachine { return applier{to} }
}

// Update implements sm.IConcurrentStateMachine.
func (a applier) Update(entries []Entry) ([]Entry, error) {
	a.Apply(entries)
	return entries, nil
}

// Lookup is never called, since readers use the state machine directly.
func (applier) Lookup(any) (any, error) {
	return nil, errors.New("lookups through the library are not supported")
}

// PrepareSnapshot implements sm.IConcurrentStateMachine.
func (a applier) PrepareSnapshot() (any, error) { return a.StateMachine.PrepareSnapshot(), nil }

// SaveSnapshot implements sm.IConcurrentStateMachine.
func (a applier) SaveSnapshot(state any, w io.Writer, _ sm.ISnapshotFileCollection, stop <-chan struct{}) error {
	return a.StateMachine.SaveSnapshot(state, w, stop)
}

// RecoverFromSnapshot implements sm.IConcurrentStateMachine.
func (a applier) RecoverFromSnapshot(r io.Reader, _ []sm.SnapshotFile, stop <-chan struct{}) error {
	return a.RestoreSnapshot(r, stop)
}

// Close does nothing: the library does not own the state machine.
func (applier) Close() error { return nil }
