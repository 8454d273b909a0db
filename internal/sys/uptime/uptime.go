// Package uptime provides the clock for leases. It continues to run while the machine is suspended, when others may
// acquire an expired lease.
package uptime

import (
	"time"

	"golang.org/x/sys/unix"
)

// Now returns the time since the machine was started, including the time that it was suspended.
func Now() time.Duration {
	var t unix.Timespec
	_ = unix.ClockGettime(clock, &t) // every supported system has this clock
	return time.Duration(t.Nano())
}
