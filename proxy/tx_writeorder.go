package proxy

import (
	"encoding/hex"
	"slices"
	"strconv"
	"strings"

	"github.com/raftproxy/raftproxy/internal/change"
	"github.com/raftproxy/raftproxy/internal/postgres/pgwire"
	"github.com/raftproxy/raftproxy/proxy/internal/txn"
)

// writeOrder keeps the client's calls of raftable_on_commit() in order if the extension runs some of them and the proxy
// runs the others.
//
// The extension applies its writes before the proxy does. So the proxy must omit one of its own writes if the extension
// has a later write to the same key. To determine the order, the proxy stores its current number of writes in a
// setting, and the extension records that number with each call. Just before the commit, the extension reports each of
// its keys with the recorded number; see extension/commit.c. A server without this feature ignores the setting.
type writeOrder struct {
	told     int            // the number in the setting; 0 if it is unknown
	replaced map[string]int // for each key, the number of the proxy's writes before its last write in the extension
}

// mentionsOnCommit reports whether a query string may call a function that writes at commit.
func mentionsOnCommit(text []byte) bool {
	return containsFold(text, "raftable_on_commit") || containsFold(text, "raftable_expiring_on_commit")
}

// mayLeaveOnCommit reports whether the query string may still contain a call of raftable_on_commit() when it reaches
// the server.
func (p *program) mayLeaveOnCommit() bool {
	refused := slices.ContainsFunc(p.statements, func(t statement) bool { return t.refusal != nil })
	return (refused || p.unparsed != nil) && mentionsOnCommit([]byte(p.text.Raw()))
}

// reset is called after a commit or a rollback, which may have reverted the setting. o may be nil.
func (o *writeOrder) reset() {
	if o != nil {
		*o = writeOrder{}
	}
}

// clearedBy reports whether a statement with these effects may clear the setting while the proxy needs it. RESET ALL
// clears the setting if the server has not loaded the extension's library yet. o may be nil.
func (o *writeOrder) clearedBy(effects txn.Effects) bool { return o != nil && effects.Any(txn.Resets) }

// expectCall is called for a query string that may pass a call of raftable_on_commit() on to the server.
func (w *txWrites) expectCall() {
	if w.order == nil {
		w.order = &writeOrder{}
	}
	w.order.told = 0
}

// tellOrder stores the current number of writes in the setting that the extension reads. It is called before the server
// gets a statement.
func (w *txWrites) tellOrder(effects txn.Effects) error {
	o := w.order
	if o.clearedBy(effects) {
		defer func() { o.told = 0 }()
	}
	if o == nil || o.told == len(w.writes) {
		return nil
	}
	if ok, err := w.ready(); !ok {
		return err
	}
	o.told = len(w.writes)
	return w.s.up.markEarlierWrites(o.told)
}

// expectsReport reports whether a server message of this type may be the extension's report of a written key.
func (w *txWrites) expectsReport(typ byte) bool {
	return typ == pgwire.NoticeResponse && w.exist() && w.order != nil
}

// takeReport checks whether the body of a NoticeResponse is the extension's report of a written key. If so, it records
// the report and returns true.
func (o *writeOrder) takeReport(body []byte) bool {
	if !sentBy(body, writeOrderRoutine) {
		return false
	}

	// The message consists of a number and a key in hex. For example, "2 6b" means that the extension has written the key
	// "k" after the proxy's first two writes.
	number, digits, _ := strings.Cut(string(pgwire.Field(body, pgwire.FieldMessage)), " ")
	earlier, _ := strconv.Atoi(number)
	if key, err := hex.DecodeString(digits); err == nil && len(o.replaced) < change.MaxWrites {
		if o.replaced == nil {
			o.replaced = map[string]int{}
		}
		o.replaced[string(key)] = earlier
	}
	return true
}

// dropReplaced drops the writes that the extension has replaced.
func (w *txWrites) dropReplaced() {
	if w.order == nil {
		return
	}
	kept := w.writes[:0]
	for i, one := range w.writes {
		if i >= w.order.replaced[string(one.Key)] {
			kept = append(kept, one)
		}
	}
	w.writes = kept
}
