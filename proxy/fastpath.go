package proxy

import (
	"bytes"
	"encoding/binary"
	"slices"
	"strconv"

	"github.com/raftproxy/raftproxy/internal/change/arguments"
	"github.com/raftproxy/raftproxy/internal/postgres/pgwire"
	"github.com/raftproxy/raftproxy/internal/sqlstate"
	"github.com/raftproxy/raftproxy/proxy/internal/netloop"
	"github.com/raftproxy/raftproxy/sqlrewrite"
)

// fastPath answers request groups that need nothing but the table: a Query, or the messages of an extended query
// up to their Sync. All messages must have arrived, and no response may be pending. The fast path checks all of
// them before it runs anything. If in doubt, it forwards them: the server can run every such statement, too, because
// the proxy inserts the values from the table. With Config.NoShortcut, the server runs all of them, and a client sees
// no difference.
//
// After an extended query, only the fast path has the client's unnamed statement and, in a transaction, its unnamed
// portal. The server gets them when a message needs them: see extended.sendUnnamed.
type fastPath struct {
	s     *session
	up    *upstream
	down  *downstream
	names *names
	calls *calls
	plans *planner

	waits int // number of times that try has waited for more of this request group
	// interrupted is the error that ended planning early. try then declines the group, and the handler must
	// fail its first message: planning the statement again would ignore a cancel request.
	interrupted *sqlstate.Error

	cursor cursor             // for the current statement
	steps  []step             // used by requestGroup
	bound  pgwire.BindMessage // used by bindHere and extended.bindRewritten
}

const (
	maxSteps = 500 // limits the number of messages in a request group
	// maxWaits limits how often the fast path waits for the rest of a request group. After each wait, it parses the
	// group from the beginning.
	maxWaits = 20
)

// forgetBind drops the reference to the last Bind.
func (fp *fastPath) forgetBind() { fp.bound = pgwire.BindMessage{} }

// stopWaiting keeps the fast path from waiting for more of the request group. It is called if there
// is no memory for that.
func (fp *fastPath) stopWaiting() { fp.waits = maxWaits }

// begins reports whether a message may begin a request group that the table can answer. call is set for a Parse whose
// statement may have calls.
func (fp *fastPath) begins(typ byte, msg []byte, call bool) bool {
	switch typ {
	case pgwire.Parse:
		return call && msg[pgwire.HeaderSize] == 0
	case pgwire.Bind:
		_, p, _ := fp.names.lookUp(typ, msg[pgwire.HeaderSize:])
		return p != nil && p.query != nil
	}
	return false
}

// try answers the request group at the beginning of b. If that is not possible, the group is
// forwarded. If the group is incomplete, the decision says how much data is needed.
func (fp *fastPath) try(b []byte) (decision, error) {
	waits := fp.waits
	fp.waits = 0
	if fp.s.shared.cfg.NoShortcut || fp.up.unsynced || fp.up.pending() || !fp.up.atRest() {
		return forwarded, nil
	}
	size, whole := fp.requestGroup(b)
	defer func() { clear(fp.steps) }() // the steps refer to the received data
	fp.s.Work(messageWork * len(fp.steps))
	if size > 0 && !whole && waits < maxWaits {
		fp.waits = waits + 1
		return decision{needed: size}, nil
	}
	if size == 0 || !whole {
		return forwarded, nil
	}
	answered := decision{consumed: size}
	local, err := localPortal{}, error(nil)
	for i := range fp.steps {
		if err = fp.message(&fp.steps[i], &local); err != nil {
			break
		}
	}
	fp.cursor.close(&fp.names.memory)
	fp.cursor.shrink()
	if err != nil {
		e, fatal := asPgError(err)
		if fatal != nil {
			return answered, fatal
		}
		if err := fp.up.failTransaction(); err != nil {
			return answered, err
		}
		fp.down.addError(e)
	}
	fp.s.tally.answered++
	if x := fp.names; fp.s.pending.tx.status == pgwire.Idle {
		x.removeLocalPortal()
	} else if local.stmt != nil {
		x.keepPortal(local, *fp.up.tx)
	}
	return answered, fp.down.finishQuery()
}

// step is a message in a request group.
type step struct {
	typ  byte
	body []byte
	stmt *prepared // the statement that the message prepares, binds or describes
}

// requestGroup parses the request group at the beginning of b into steps, and returns its size. It
// returns 0 if the table cannot answer the group. If the group is incomplete, whole is false, and
// size is the amount of data needed to continue.
func (fp *fastPath) requestGroup(b []byte) (size int, whole bool) {
	fp.steps = fp.steps[:0]
	unnamed := fp.names.stmts[""]
	bound, run, flushed := false, false, false
	for {
		if size > netloop.BufferSize && fp.up.tx.status != pgwire.Idle || len(fp.steps) == maxSteps {
			// In a transaction, the fast path would have to keep a large portal. A group with many messages takes too
			// long to parse again after each wait.
			return 0, false
		}
		if len(b)-size < pgwire.HeaderSize {
			return fp.incomplete(size+pgwire.HeaderSize, flushed)
		}
		typ, n := pgwire.Header(b[size:])
		if n < pgwire.HeaderSize || typ == pgwire.Parse && n > fp.s.shared.cfg.InspectLimit {
			return 0, false
		}
		if n > len(b)-size {
			return fp.incomplete(size+n, flushed)
		}
		s := step{typ: typ, body: b[size+pgwire.HeaderSize : size+n]}
		size += n
		switch typ {
		case pgwire.Sync:
			if n != pgwire.HeaderSize || bound && !run && fp.up.tx.status != pgwire.Idle {
				// The client may execute the portal later. Until then, the fast path would have to keep the current
				// values, and to close the portal after a ROLLBACK TO an earlier savepoint.
				return 0, false
			}
			return size, true
		case pgwire.Flush:
			flushed = true
			continue
		case pgwire.Parse:
			if size > n && !sqlrewrite.Mentions(s.body) { // the first message was searched before
				return 0, false
			}
			unnamed = fp.parseUnnamed(s.body)
			s.stmt = unnamed
		case pgwire.Bind:
			portal, rest, _ := bytes.Cut(s.body, []byte{0})
			name, _, ok := bytes.Cut(rest, []byte{0})
			if !ok || len(portal) > 0 {
				return 0, false
			}
			s.stmt, bound, run = fp.findStatement(name, unnamed), true, false
		case pgwire.Describe, pgwire.Close:
			kind, name, ok := pgwire.Target(s.body)
			switch {
			case !ok, typ == pgwire.Close && len(name) > 0, kind == pgwire.Portal && (len(name) > 0 || !bound):
				return 0, false
			case typ == pgwire.Close && kind == pgwire.Portal:
				bound = false
			case typ == pgwire.Close:
				unnamed = nil
			case kind == pgwire.Statement:
				s.stmt = fp.findStatement(name, unnamed)
			}
			if typ == pgwire.Close || kind == pgwire.Portal {
				fp.steps = append(fp.steps, s)
				continue
			}
		case pgwire.Execute:
			if !bound || len(s.body) != 5 || s.body[0] != 0 || fp.up.tx.status != pgwire.Idle && [4]byte(s.body[1:]) != [4]byte{} {
				return 0, false // in a transaction, the client may fetch more rows later
			}
			run = true
			fp.steps = append(fp.steps, s)
			continue
		default:
			return 0, false
		}
		if s.stmt == nil || s.stmt.query == nil {
			return 0, false
		}
		fp.steps = append(fp.steps, s)
	}
}

// incomplete returns the result of requestGroup for an incomplete group. After a Flush, the client
// waits for responses before it sends the rest, so the group must go to the server.
func (fp *fastPath) incomplete(size int, flushed bool) (int, bool) {
	if flushed || size > maxBind {
		return 0, false
	}
	return size, false
}

// parseUnnamed returns the unnamed statement for the body of a Parse, or nil if the table cannot answer it.
func (fp *fastPath) parseUnnamed(body []byte) *prepared {
	text, rest, ok := bytes.Cut(body[min(1, len(body)):], []byte{0})
	if !ok || body[0] != 0 {
		return nil
	}
	declared, ok := pgwire.ParameterTypes(rest)
	if !ok {
		return nil
	}
	prog := fp.plans.declaredProgram(text, declared)
	if prog.interrupted {
		fp.interrupted = prog.statements[0].refusal
	}
	if !prog.fromTable || len(prog.statements) != 1 || prog.statements[0].query == nil {
		return nil
	}
	if p := fp.names.stmts[""]; p != nil && p.query == prog.statements[0].query && p.rewritten == nil && slices.Equal(p.declared, declared) {
		return p // the client has prepared the same statement again
	}
	return newPrepared(prog, declared, fp.up.settings.standardConformingStrings)
}

// findStatement returns the statement that a message refers to, or nil if the server may have
// deallocated it. unnamed is the unnamed statement at this point of the group.
func (fp *fastPath) findStatement(name []byte, unnamed *prepared) *prepared {
	if len(name) == 0 {
		return unnamed
	}
	p := fp.names.stmt(name)
	if p == nil || p.drops != fp.s.pending.drops {
		return nil
	}
	return p
}

// message answers one message. local is the current unnamed portal.
func (fp *fastPath) message(s *step, local *localPortal) error {
	x := fp.names
	switch s.typ {
	case pgwire.Parse:
		x.putUnnamed(s.stmt, fp.up.serverUnnamed)
		fp.down.add(pgwire.ParseComplete, nil)
	case pgwire.Bind:
		*local = localPortal{stmt: s.stmt, bind: s.body}
		x.dropUnnamedPortal(fp.up.serverUnnamed)
		if err := fp.bindHere(s); err != nil {
			*local = localPortal{}
			return err
		}
		fp.down.add(pgwire.BindComplete, nil)
	case pgwire.Describe:
		if s.stmt == nil {
			fp.down.putBuffer(local.stmt.query.appendRowDesc(fp.down.takeBuffer(), fp.cursor.formats, fp.up.settings))
			return fp.down.flushLong()
		}
		fp.down.putBuffer(s.stmt.appendDescription(fp.down.takeBuffer(), fp.up.settings))
		return fp.down.flushLong()
	case pgwire.Execute:
		return fp.executeHere(int(binary.BigEndian.Uint32(s.body[1:])))
	case pgwire.Close:
		if s.body[0] == pgwire.Portal {
			*local = localPortal{}
		} else {
			x.putUnnamed(nil, fp.up.serverUnnamed)
		}
		fp.down.add(pgwire.CloseComplete, nil)
	}
	return nil
}

// bindHere prepares the cursor for a statement with the parameters of a Bind.
func (fp *fastPath) bindHere(s *step) error {
	m := &fp.bound
	if !m.Decode(s.body) {
		return errMalformed()
	}
	p := s.stmt
	if err := fp.convertParameters(p, m); err != nil {
		return err
	}
	if n := len(m.ResultFormats); n > 1 && n != len(p.query.Columns) {
		return &sqlstate.Error{State: sqlstate.ProtocolViolation, Message: "bind message has " + itoa(n) +
			" result formats but query has " + itoa(len(p.query.Columns)) + " columns"}
	}
	fp.cursor.close(&fp.names.memory)
	fp.cursor.reset(p.query)
	fp.cursor.formats = m.ResultFormats
	if e := fp.cursor.bind(m, p); e != nil {
		return e
	}
	return nil
}

// convertParameters converts the parameters to UTF-8, the encoding of the table.
func (fp *fastPath) convertParameters(p *prepared, m *pgwire.BindMessage) error {
	if fp.up.settings.foreignEncoding == "" && !fp.up.settingsStale {
		return nil
	}
	for i, v := range m.Values {
		if v == nil || i >= len(p.types) || isInteger(p.types[i]) || p.types[i] == oidInt8 {
			continue
		}
		if err := fp.up.settingsFor(v); err != nil {
			return err
		}
		var e *sqlstate.Error
		if m.Values[i], e = fp.up.settings.toUTF8(v); e != nil {
			return e
		}
	}
	return nil
}

// executeHere returns up to limit rows of the cursor to the client, or all rows if limit is 0.
func (fp *fastPath) executeHere(limit int) error {
	// Like the server, the fast path checks the result formats only now.
	if e := checkFormats(fp.cursor.formats); e != nil {
		return e
	}
	rows, suspended, err := fp.run(&fp.cursor, max(int(int32(limit)), 0))
	if err != nil {
		return err
	}
	if suspended {
		fp.down.add(pgwire.PortalSuspended, nil)
	} else {
		fp.down.putBuffer(fp.cursor.query.appendComplete(fp.down.takeBuffer(), rows))
	}
	return fp.down.flushLong()
}

// newPrepared creates a prepared statement, and determines whether the table can answer it.
func newPrepared(prog *program, declared []uint32, conforming bool) *prepared {
	p := &prepared{prog: prog, declared: declared, conforming: conforming}
	if !prog.fromTable || len(prog.statements) != 1 || prog.statements[0].query == nil {
		return p
	}
	st := prog.statements[0].query
	var ok bool
	if p.types, ok = st.ResolveParams(declared); ok && !slices.Contains(p.types, 0) {
		p.query = st
	}
	return p
}

// appendDescription appends the response to a Describe of the statement.
func (p *prepared) appendDescription(dst []byte, g *textSettings) []byte {
	at := len(dst)
	dst = append(dst, pgwire.ParameterDescription, 0, 0, 0, 0)
	dst = binary.BigEndian.AppendUint16(dst, uint16(len(p.types)))
	for _, oid := range p.types {
		dst = binary.BigEndian.AppendUint32(dst, oid)
	}
	return p.query.appendRowDesc(pgwire.Finish(dst, at), nil, g)
}

// bind checks whether the values in a Bind fit the parameters of the statement, and copies them to the cursor in text
// format.
func (c *cursor) bind(m *pgwire.BindMessage, p *prepared) *sqlstate.Error {
	if e := checkParameters(m, len(p.types)); e != nil {
		return e
	}
	if e := checkFormats(m.Formats); e != nil {
		return e
	}
	size := 0
	for _, v := range m.Values {
		size += max(len(v), maxInteger)
	}
	c.store = slices.Grow(c.store, size)
	for i, v := range m.Values {
		if v == nil {
			c.params = append(c.params, nil)
			continue
		}
		from := len(c.store)
		switch {
		case isInteger(p.types[i]):
			n, e := integer(v, p.types[i], pgwire.FormatOf(m.Formats, i), i+1)
			if e != nil {
				return e
			}
			c.store = strconv.AppendInt(c.store, n, 10)
		case p.types[i] == oidInt8:
			n, e := bigint(v, pgwire.FormatOf(m.Formats, i), i+1)
			if e != nil {
				return e
			}
			c.store = strconv.AppendInt(c.store, n, 10)
		default:
			if e := sqlstate.CheckText(v); e != nil {
				return e
			}
			c.store = append(c.store, v...)
		}
		c.params = append(c.params, c.store[from:len(c.store):len(c.store)])
	}
	return nil
}

// checkParameters checks the number of values and formats in a Bind. params is the number of parameters in the
// statement.
func checkParameters(m *pgwire.BindMessage, params int) *sqlstate.Error {
	if n := len(m.Formats); n > 1 && n != len(m.Values) {
		return &sqlstate.Error{State: sqlstate.ProtocolViolation, Message: "bind message has " + itoa(n) +
			" parameter formats but " + itoa(len(m.Values)) + " parameters"}
	}
	if len(m.Values) != params {
		return &sqlstate.Error{State: sqlstate.ProtocolViolation, Message: "bind message supplies " + itoa(len(m.Values)) +
			` parameters, but prepared statement "` + string(m.Statement) + `" requires ` + itoa(params)}
	}
	return nil
}

// maxInteger is the maximum length of an integer in text format.
const maxInteger = 20

// checkFormats returns an error if a format is neither text nor binary.
func checkFormats(formats []int16) *sqlstate.Error {
	for _, c := range formats {
		if c != 0 && c != 1 {
			return &sqlstate.Error{State: sqlstate.InvalidParameterValue, Message: "unsupported format code: " + itoa(int(c))}
		}
	}
	return nil
}

func isInteger(oid uint32) bool { return oid == oidInt4 || oid == oidInt2 }

const (
	oidInt2 = 21
	oidInt8 = 20
)

// bigint parses a parameter of type bigint, with the same checks as PostgreSQL. number is the parameter's number, for
// error messages.
func bigint(v []byte, format int16, number int) (int64, *sqlstate.Error) {
	switch {
	case format == 0:
		n, e := arguments.Integer(v)
		if e != nil {
			return 0, e
		}
		return *n, nil
	case len(v) == 8:
		return int64(binary.BigEndian.Uint64(v)), nil
	case len(v) < 8:
		return 0, &sqlstate.Error{State: sqlstate.ProtocolViolation, Message: "insufficient data left in message"}
	}
	return 0, &sqlstate.Error{State: sqlstate.InvalidBinaryRepresentation, Message: "incorrect binary data format in bind parameter " + itoa(number)}
}

// integer parses a parameter of type integer or smallint, which is always a time limit, with the same checks as
// PostgreSQL. number is the parameter's number, for error messages.
func integer(v []byte, oid uint32, format int16, number int) (int64, *sqlstate.Error) {
	switch {
	case format == 0:
		n, e := parseInt4(v)
		return int64(n), e
	case oid == oidInt4 && len(v) == 4:
		return int64(int32(binary.BigEndian.Uint32(v))), nil
	case oid == oidInt2 && len(v) == 2:
		return int64(int16(binary.BigEndian.Uint16(v))), nil
	case len(v) < 4 && oid == oidInt4 || len(v) < 2:
		return 0, &sqlstate.Error{State: sqlstate.ProtocolViolation, Message: "insufficient data left in message"}
	}
	return 0, &sqlstate.Error{State: sqlstate.InvalidBinaryRepresentation, Message: "incorrect binary data format in bind parameter " + itoa(number)}
}
