//go:build !linux

package uptime

import "golang.org/x/sys/unix"

// clock lets the Go client compile on macOS.
const clock = unix.CLOCK_MONOTONIC
