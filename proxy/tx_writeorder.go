package proxy

import (
	"bytes"
	"encoding/hex"
	"slices"
	"strconv"
	"strings"

	"github.com/raftproxy/raftproxy/internal/change"
	"github.com/raftproxy/raftproxy/internal/postgres/pgwire"
	"github.com/raftproxy/raftproxy/proxy/internal/txn"
)

// writeOrder keeps the client's calls of raftable_on_commit() in order if the extension runs some of them.
//
// The extension applies its writes before the proxy does. So the proxy must omit each of its own writes that a later
// write in the extension replaces. It stores the number of its writes in a setting, which the extension records with
// each call. Just before the commit, the extension reports the keys with these numbers; see extension/commit.c. A
// server without this feature ignores the setting.
type writeOrder struct {
	told     int            // the number in the setting; 0 if it is unknown
	replaced map[string]int // for each key, the number of the proxy's writes before its last write in the extension
}

// mentionsOnCommit reports whether a query string may call raftable_on_commit().
func mentionsOnCommit(text []byte) bool { return containsFold(text, "raftable_on_commit") }

// mayLeaveOnCommit reports whether the server may get a call of raftable_on_commit() in the query string.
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

// clearedBy reports whether a statement may clear the setting while it is needed. RESET ALL does so until the server
// has loaded the extension's library. o may be nil.
func (o *writeOrder) clearedBy(effects txn.Effects) bool { return o != nil && effects.Any(txn.Resets) }

// expectCall is called for a query string in which the server may get a call.
func (w *txWrites) expectCall() {
	if w.order == nil {
		w.order = &writeOrder{}
	}
	w.order.told = 0
}

// tellOrder updates the setting before the server gets a statement.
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

// expectsReport reports whether a message from the server may be a report of the extension.
func (w *txWrites) expectsReport(typ byte) bool {
	return typ == pgwire.NoticeResponse && w.exist() && w.order != nil
}

// takeReport records the body of a NoticeResponse if it is a report of the extension, and reports whether it is.
func (o *writeOrder) takeReport(body []byte) bool {
	if !bytes.Contains(body, []byte(fromWriteOrder)) {
		return false
	}

	// "2 6b" means that the extension has written the key "k" after the first two writes of the proxy.
	number, digits, _ := strings.Cut(pgwire.ReadError(body).Message, " ")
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
