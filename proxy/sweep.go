package proxy

import (
	"unicode/utf8"

	"github.com/raftproxy/raftproxy/internal/postgres/pgwire"
	"github.com/raftproxy/raftproxy/proxy/internal/charset"
)

// DEALLOCATE, CLOSE and ROLLBACK TO destroy statements and portals, but their command tags do not name them, and
// functions can run the first two without any tag. So from time to time a sweep asks the server which names it still
// has. Sweeps become rarer as the names become more, so their cost for each name is constant.

// sweepFloor is the memory in bytes that named statements and portals may use without a sweep.
const sweepFloor = 64 << 10

// sweepMark is the state of the names after the last sweep.
type sweepMark struct {
	bytes int    // names.namedBytes
	drops uint64 // responseQueue.drops
}

// sweepDue reports whether half of the named statements and portals may no longer exist on the server.
func (x *names) sweepDue(drops uint64) bool {
	return x.namedBytes > sweepFloor && (x.namedBytes > 2*x.swept.bytes || drops-x.swept.drops > uint64(max(len(x.stmts)/2, minDrops)))
}

// minDrops keeps a session with a few large statements from being swept after each DEALLOCATE of other statements.
const minDrops = 32

// sweepIfIdle runs a sweep that is due, unless the client would notice it: in a transaction, its query would take the
// snapshot, and the client could no longer set the isolation level.
func (pl *planner) sweepIfIdle() error {
	if !pl.names.sweepDue(pl.s.pending.drops) || pl.up.pending() || !pl.s.pending.idle() {
		return nil
	}
	return pl.sweep()
}

// sweep forgets the statements and portals that the server no longer has, if a sweep is due. In a transaction, it may
// only precede a message that takes a snapshot anyway.
func (pl *planner) sweep() error {
	x := pl.names
	if !x.sweepDue(pl.s.pending.drops) {
		return nil
	}
	if state, err := pl.up.awaitResponses(); err != nil || state != serverIdle || pl.up.tx.status == pgwire.Failed {
		return err
	}
	// If the query fails, later statements must not fail in the same way.
	defer func() { x.swept = sweepMark{bytes: x.namedBytes, drops: pl.s.pending.drops} }()
	statements, portals, err := pl.up.missingNames(sendableNames(x.stmts, pl.up), sendableNames(x.portals, pl.up))
	for _, name := range statements {
		x.dropStatement(name)
	}
	for _, name := range portals {
		x.dropPortal(name)
	}
	return err
}

// sendableNames returns the names that the server is certain to recognize in a query. Conversions between encodings and
// truncation can change others.
func sendableNames[T any](all map[string]T, up *upstream) (names []string) {
	unicode := up.settings.foreignEncoding == "" && !up.settingsStale
	for name := range all {
		if name != "" && (charset.IsASCII([]byte(name)) || unicode && utf8.ValidString(name) && len(name) < nameLimit) {
			names = append(names, name)
		}
	}
	return names
}
