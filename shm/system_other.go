//go:build !linux

package shm

import (
	"errors"
	"fmt"
	"os"
	"sync/atomic"
	"time"
)

func checkSystem() error {
	return fmt.Errorf("raftproxy's shared memory requires Linux, so use SQL on this system: %w", errors.ErrUnsupported)
}

// These functions let applications compile on macOS. They are never called, because no segment can be opened.

func wakeAll(*atomic.Uint32)                              {}
func waitForChange(*atomic.Uint32, uint32, time.Duration) {}
func populate([]byte)                                     {}
func fallocate(*os.File, int64, int64) error              { return checkSystem() }
func sleepInRealTime(time.Duration)                       {}
