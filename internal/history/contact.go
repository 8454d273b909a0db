package history

import (
	"context"
	"sync"
)

// Contact is a period in which a node either follows a leader or is stale. It never changes: the next period has a new
// Contact, so a watcher can compare pointers to report each period once. The zero value is not stale, and never ends.
type Contact struct {
	// Stale is set if the node has not followed a leader for much longer than an election takes. Other nodes may then
	// have changes that this node lacks.
	Stale bool

	ended context.Context
}

// Await calls wait with a context that ends with ctx or with the period. It returns the error of ctx.
func (c *Contact) Await(ctx context.Context, wait func(context.Context)) error {
	limited, cancel := context.WithCancel(ctx)
	defer cancel()
	if c.ended != nil {
		defer context.AfterFunc(c.ended, cancel)()
	}
	wait(limited)
	return ctx.Err()
}

// Contacts holds the current Contact of a node. It is safe for concurrent use. The zero value is not stale.
type Contacts struct {
	mu  sync.Mutex
	now *Contact
	end context.CancelFunc // ends now
}

// Current returns the current period.
func (c *Contacts) Current() *Contact {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.now == nil {
		c.begin(false)
	}
	return c.now
}

// SetStale begins a new period if stale differs from the current one.
func (c *Contacts) SetStale(stale bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	switch {
	case c.now == nil:
		c.begin(stale)
	case c.now.Stale != stale:
		c.end()
		c.begin(stale)
	}
}

func (c *Contacts) begin(stale bool) {
	c.now = &Contact{Stale: stale}
	c.now.ended, c.end = context.WithCancel(context.Background())
}
