package proxy

import (
	"cmp"
	"flag"
	"fmt"
	"math/rand/v2"
	"testing"

	"github.com/raftproxy/raftproxy/internal/postgres/pgwire"
	"github.com/raftproxy/raftproxy/internal/testing/need"
)

var txRuns = flag.Int("txruns", 0, "number of sessions in TestRandomTransactions; 0 for the default")

// TestRandomTransactions checks that random sessions have the same responses, rows and keys with and without the proxy.
// Each subtest can be repeated alone. The server must also get the client's bytes, in various encodings and for
// unparsable query strings.
func TestRandomTransactions(t *testing.T) {
	t.Parallel()
	runs := 33
	seed := need.Seed(t)
	if need.BelowCI(t) {
		runs = 11
	}

	rig := newTxRig(t)
	rig.addLegacyDatabase(t)
	for i := range cmp.Or(*txRuns, runs) {
		f := foreignTexts[i%len(foreignTexts)]
		t.Run(fmt.Sprint(i, " ", f.encoding), func(t *testing.T) {
			g := txGenerator{Rand: rand.New(rand.NewPCG(seed, uint64(i))), text: f.text}
			s := rig.twins(t, f.database, "client_encoding", f.encoding)
			for range 4 {
				s.compare(t, g.conversation()...)
			}
		})
	}
}

// txGenerator generates the requests of a session.
type txGenerator struct {
	*rand.Rand
	text   string // a text in the client's encoding, for use in statements
	serial int
}

func (g *txGenerator) oneOf(choices ...string) string { return choices[g.IntN(len(choices))] }

func (g *txGenerator) conversation() (requests []txRequest) {
	if g.IntN(6) > 0 {
		opening := []string{"SAVEPOINT s", "SAVEPOINT r", g.oneOf(lockA, g.write()), g.oneOf(lockA, g.write())}
		g.Shuffle(len(opening), func(i, j int) { opening[i], opening[j] = opening[j], opening[i] })
		requests = append(requests, asString(append([]string{"BEGIN"}, opening[g.IntN(2):]...)...))
	}
	for range 1 + g.IntN(4) {
		requests = append(requests, g.request())
	}
	return append(requests, asString("SELECT holds('a'), holds('b')"), asString("COMMIT"))
}

func (g *txGenerator) request() txRequest {
	extended := g.IntN(5) < 2
	calls := extended || g.IntN(2) == 0

	var statements []string
	for range 1 + g.IntN(5) {
		switch n := g.IntN(12); {
		case n < 2 && calls:
			statements = append(statements, g.write())
		// BEGIN comes first, because raftable_lock() needs a transaction block.
		case n == 2 && calls:
			statements = append(statements, "BEGIN", g.oneOf(lockA, "SELECT raftable_lock('b')"))
		// Add a statement that the proxy cannot parse, but not to a query string with calls: the proxy would then not
		// recognize those calls either.
		case n == 3 && (extended || !calls):
			statements = append(statements, g.oneOf(tooDeep, tooDeep, tooLarge, tooLarge, "SELEC"))
		default:
			statements = append(statements, g.withoutCalls()...)
		}
	}

	if extended {
		return g.pipeline(statements)
	}
	return asString(statements...)
}

func (g *txGenerator) write() string {
	g.serial++
	return fmt.Sprintf("SELECT raftable_on_commit('k%d', '%d')", g.IntN(4), g.serial)
}

func (g *txGenerator) withoutCalls() []string {
	const holds = "SELECT holds('a'), holds('b')"
	g.serial++
	savepoint := g.oneOf("s", "s", "r")
	switch n := g.IntN(20); {
	case n < 6:
		return []string{fmt.Sprintf("INSERT /* %d */ INTO t VALUES (%s) RETURNING v, holds('a'), holds('b')", g.serial,
			fmt.Sprintf(g.oneOf("'%s'", "E'%s'", "$q$; COMMIT; %s$q$", "'%s''; END' -- ;\n"), g.text))}
	case n < 9:
		return []string{"SAVEPOINT " + savepoint}
	case n < 13:
		return []string{g.oneOf("ROLLBACK TO ", "rollback work to savepoint ") + savepoint, holds}[:1+g.IntN(2)]
	case n < 14:
		return []string{g.oneOf("RELEASE "+savepoint, "RESET ALL", "BEGIN")}
	case n < 16:
		return []string{g.oneOf("COMMIT", "end", "ROLLBACK", "ABORT"), "BEGIN", "SAVEPOINT s"}[:1+g.IntN(3)]
	case n < 18:
		return []string{g.oneOf("COMMIT AND CHAIN", "ROLLBACK AND CHAIN"), "SAVEPOINT s"}[:1+g.IntN(2)]
	case n < 19:
		return []string{holds}
	}
	return []string{g.oneOf("SELECT 1/0", "SELECT '"+g.text+"', nope", "INSERT INTO deferred VALUES (1), (1)")}
}

// pipeline executes statements with the extended protocol. It reuses names for statements of different kinds, and
// prepares some statements before the first one runs.
func (g *txGenerator) pipeline(statements []string) txRequest {
	var early, b []byte
	parse := func(name, text string) []byte {
		if name == "" {
			return pgwire.NewParse("", text)
		}
		return join(rawMessage('C', "S"+name+"\x00"), pgwire.NewParse(name, text))
	}

	for i, text := range statements {
		name, portal := g.oneOf("", "", "x", "y"), g.oneOf("", "", "p")
		if g.IntN(5) == 0 {
			name = fmt.Sprint("early", i)
			early = append(early, parse(name, text)...)
		} else {
			b = append(b, parse(name, text)...)
		}

		if portal != "" {
			b = append(b, rawMessage('C', "P"+portal+"\x00")...)
		}
		b = append(b, bindTo(portal, name)...)
		if g.IntN(2) == 0 {
			b = append(b, rawMessage('D', "P"+portal+"\x00")...)
		}
		b = append(b, executeOf(portal)...)
		if g.IntN(8) == 0 {
			b = append(b, rawMessage('H', "")...)
		}
	}
	return txRequest{join(early, b, rawMessage('S', "")), statements}
}
