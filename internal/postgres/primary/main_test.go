package primary

import (
	"runtime"
	"testing"

	"github.com/raftproxy/raftproxy/internal/testing/need"
)

// TestMain uses only one processor under the race detector. All timers of a synctest bubble share one detector context,
// and the detector crashes if two threads use that context at once (https://go.dev/issue/78156). That can happen when
// goroutines receive from timers that are already due, as in a simulated DNS lookup without a delay.
func TestMain(m *testing.M) {
	if need.Race {
		runtime.GOMAXPROCS(1)
	}
	m.Run()
}
