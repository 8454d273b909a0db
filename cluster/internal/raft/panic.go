package raft

import (
	"bytes"
	"errors"
	"fmt"
	"runtime/debug"
	"strings"
)

// NoPanic calls f and returns a panic as an error. Calls of the library go through NoPanic, since the
// library reports many errors by a panic.
func NoPanic(f func() error) (err error) {
	defer func() {
		if r := recover(); r != nil {
			// Keep only the first line of the message. The remaining lines are a stack trace.
			first, _, _ := strings.Cut(fmt.Sprint(r), "\n")
			err = errors.New(first)
		}
	}()
	return f()
}

// mayPanic reports whether NoPanic would catch a panic of this goroutine.
func mayPanic() bool { return bytes.Contains(debug.Stack(), []byte("/raft.NoPanic(")) }
