package oracle

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
	"time"
)

// player sends the requests of a conversation, and records the responses.
type player struct {
	*conn
	keys  func() map[string]string // is called between request groups
	pause time.Duration            // longer than the proxy's interval between keepalives; 0 for the oracle

	pending  []request // the messages whose responses were not read yet
	open     bool      // a request group lacks its Sync
	skipping bool      // the server skips messages up to the next Sync
	said     []string

	unnamed   string // the statement of the unnamed portal
	suspended bool   // that statement writesAllRows, and the client has not fetched them all
	overtaken bool   // the client has begun another statement while the unnamed one was suspended
}

// lastResponses maps a client message to the server messages that can end its response.
var lastResponses = map[byte]string{'P': "1E", 'B': "2E", 'C': "3E", 'D': "TnE", 'E': "CsIE", 'S': "Z", 'Q': "Z"}

// errorText matches an error or a notice, and captures its type and SQLSTATE.
var errorText = regexp.MustCompile(`(?m)^([EN]) .*? C="(\w+)".*$`)

func (p *player) play(actions []action) string {
	p.said = p.query(groupsSetup)
	for _, m := range slices.Concat(actions...) {
		p.send(m)
	}
	p.endGroup()
	p.send(request{typ: wait})
	return errorText.ReplaceAllString(strings.Join(p.said, "\n"), "$1 $2")
}

func (p *player) endGroup() {
	if p.open {
		p.send(request{typ: 'S'})
	}
}

func (p *player) send(m request) {
	switch m.typ {
	case pause:
		p.endGroup()
		p.read()
		time.Sleep(p.pause)
		return
	case wait:
		p.read()
		return
	case 'H':
		p.message('H')
		return
	case 'Q':
		p.endGroup()
		p.message('Q', m.text)
	case 'S':
		p.message('S')
	case 'P':
		p.sendParse(m.name, &step{text: m.text})
	case 'B':
		s := &step{}
		if m.param != "" {
			s.params = []*string{&m.param}
		}
		p.sendBind(m.portal, m.name, s, modeText)
	case 'E':
		p.message('E', m.portal, int32(m.limit))
	case 'D', 'C':
		p.message(m.typ, m.kind, m.name+m.portal)
	}
	p.open = m.typ != 'S' && m.typ != 'Q'
	p.pending = append(p.pending, m)
}

// read sends the buffered messages in one write, and reads their responses.
func (p *player) read() {
	if p.open {
		p.message('H')
	}
	for _, m := range p.pending {
		if p.err != nil || (p.skipping && m.typ != 'S') {
			continue
		}
		response := p.until([]byte(lastResponses[m.typ])...)
		last := response[len(response)-1][0]
		p.skipping = last == 'E'
		p.followPortal(m, last)
		p.said = append(p.said, response...)
	}
	p.pending = nil

	switch {
	case p.open:
	case p.suspended:
		p.said = append(p.said, fmt.Sprint("keys, with unfetched rows: ", p.keys()))
	default:
		p.said = append(p.said, fmt.Sprint("keys: ", p.keys()))
	}
}

// unfetched describes a message that arrives after the client has left rows in the unnamed portal, if the portal's
// statement writesAllRows. The message does not end that portal.
type unfetched struct {
	text    string // the statement of the unnamed portal
	message request
	fails   bool
	resumes bool // the message uses the unnamed portal, although the client has begun another statement meanwhile
}

// precededByWrites matches the statements that must not overtake the writes in unfetched rows.
var precededByWrites = regexp.MustCompile(`raftable\w*\(|COMMIT|ROLLBACK|SAVEPOINT`)

// stopped marks the place in a transcript at which a known difference ends the comparison.
const stopped = "(not compared from here on)"

// followPortal notes the effect of a message on the unnamed portal. last is the type of its last response.
func (p *player) followPortal(m request, last byte) {
	unnamed := m.portal == "" && m.kind != 'S'
	u := &unfetched{text: p.unnamed, message: m, fails: last == 'E'}
	switch {
	case m.typ == 'Q' && m.text == "" && p.status == 'T': // an empty query creates no portal
		return
	case m.typ == 'Q', m.typ == 'S' && p.status != 'T', m.typ == 'B' && unnamed, m.typ == 'C' && unnamed:
		p.unnamed = m.text
		p.suspended = false
		p.overtaken = false
		return
	case (m.typ == 'E' || m.typ == 'D') && unnamed && p.overtaken:
		u.resumes = true
	case m.typ == 'E' && unnamed:
		p.suspended = last == 's' && writesAllRows(p.unnamed)
		return
	case !p.suspended:
		return
	case m.typ == 'E', precededByWrites.MatchString(m.text):
		p.overtaken = true
		p.suspended = m.typ != 'B' // only a Bind is sure to run the writes
	}

	if isKnown(func(d knownDifference) bool { return d.stop != nil && d.stop(u) }) {
		p.said = append(p.said, stopped)
	}
}
