package admin

import (
	"sync"
	"time"
)

const (
	// freshFor is the time for which a result is reused.
	freshFor = time.Second
	// usableFor is the time for which a result is reused while its successor is being computed.
	usableFor = freshFor + checkTimeout
)

// recent shares the result of an expensive function between frequent callers.
type recent[T any] struct {
	compute func() T

	mu       sync.Mutex
	value    T
	computed time.Time     // when compute returned value, or zero
	running  chan struct{} // closed when the current call of compute has returned; nil if there is none
}

// get returns a recent result. Frequent callers do not pile up behind a slow call of compute: while the first caller
// waits for it, the others get the previous result.
func (r *recent[T]) get() T {
	r.mu.Lock()
	defer r.mu.Unlock()

	age := time.Since(r.computed)
	switch running := r.running; {
	case age < freshFor:
	case running == nil:
		r.refresh()
	case age >= usableFor:
		r.mu.Unlock()
		<-running
		r.mu.Lock()
	}
	return r.value
}

// refresh calls compute. The caller holds mu, which refresh releases during the call.
func (r *recent[T]) refresh() {
	r.running = make(chan struct{})
	r.mu.Unlock()
	value := r.compute()
	r.mu.Lock()

	r.value = value
	r.computed = time.Now()
	close(r.running)
	r.running = nil
}
