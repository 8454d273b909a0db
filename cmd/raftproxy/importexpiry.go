package main

import (
	"context"
	"fmt"
	"io"
	"maps"
	"slices"
	"time"

	"github.com/raftproxy/raftproxy/cluster"
	"github.com/raftproxy/raftproxy/internal/api/admin"
)

// expiryCheck finds the keys of an import that will still expire, because a plain write keeps the expiry of an existing
// key.
type expiryCheck struct {
	remaining map[string]float64 // seconds for each key that expires now
	kept      map[string]bool    // the keys in remaining that the import has set
}

// load gets the keys that expire now, and that begin with one of the prefixes.
func (x *expiryCheck) load(ctx context.Context, a *admin.Client, prefixes []string) error {
	if len(prefixes) == 0 {
		return nil
	}

	var list cluster.LockList
	if err := a.LocksWithPrefix(ctx, true, prefixes, &list); err != nil {
		return err
	}

	x.remaining = make(map[string]float64, len(list.Leases))
	x.kept = map[string]bool{}
	for _, lease := range list.Leases {
		x.remaining[lease.Key] = lease.RemainingSeconds
	}
	return nil
}

// note records a change of the import.
func (x *expiryCheck) note(c admin.Change) {
	if c.Value == nil { // a delete removes the expiry, even if a later entry sets the key again
		delete(x.remaining, c.Key)
		delete(x.kept, c.Key)
	} else if _, expires := x.remaining[c.Key]; expires {
		x.kept[c.Key] = true
	}
}

// maxNamedKeys limits the warnings of an import, because a table may have thousands of sessions.
const maxNamedKeys = 100

// warn names the first keys that will still expire, and counts the others.
func (x *expiryCheck) warn(w io.Writer) {
	for i, key := range slices.Sorted(maps.Keys(x.kept)) {
		if i == maxNamedKeys {
			report(w, fmt.Sprintf("warning: %d keys in all will still expire. raftproxy locks --json lists all expiring keys",
				len(x.kept)))
			break
		}
		left := time.Duration(x.remaining[key]) * time.Second
		report(w, fmt.Sprintf("warning: key %q will still expire, in about %v", key, left))
	}
	if len(x.kept) > 0 {
		report(w, "An import keeps the expiry or lease of an existing key. To make such a key permanent, "+
			"run raftproxy delete KEY, which also ends its lease, and then import the file")
	}
}
