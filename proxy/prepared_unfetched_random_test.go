package proxy

import (
	"cmp"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/testing/need"
)

// TestRandomTransactionsWithPortals checks that no commit has rows without their writes. Its transactions read, skip
// and abandon the rows of named portals, between savepoints and other statements. Each subtest can be repeated alone.
func TestRandomTransactionsWithPortals(t *testing.T) {
	t.Parallel()
	runs := 30
	seed := need.Seed(t)
	if need.BelowCI(t) {
		runs = 8
	}

	pg := pgtest.New(t, pgtest.Options{})
	for i := range cmp.Or(*txRuns, runs) {
		t.Run(fmt.Sprint(i), func(t *testing.T) {
			g := portalGenerator{txGenerator: txGenerator{Rand: rand.New(rand.NewPCG(seed, uint64(i)))}}
			r := newLimitRig(t, pg, "k")
			for range 25 {
				r.succeed(query("DISCARD ALL"))
				r.succeed(query("CREATE TEMP TABLE t (k text, v text)"))
				r.succeed(encodeLines(t, g.prepare()...))
				r.table.Fill(nil, nil)
				conversation := g.transaction()
				responses := r.play(conversation)
				r.request(query("ROLLBACK"))
				if fault := missingWrites(r); fault != "" {
					t.Fatalf("%s\n%s\n%s", fault, conversation, responses)
				}

				// Otherwise, a proxy that refuses every commit would pass.
				if !g.mayFail && strings.Contains(responses, "E55000") {
					t.Fatalf("the transaction was refused without a reason\n%s\n%s", conversation, responses)
				}
				if _, firstError, _ := strings.Cut(responses, "E"); !g.mayClose && strings.HasPrefix(firstError, "34000") {
					t.Fatalf("a portal was closed without a reason\n%s\n%s", conversation, responses)
				}
			}
		})
	}
}

// missingWrites compares the committed rows with the keys, and describes the first difference. In each row, k is the
// key that the row must have set, and v is the function.
func missingWrites(r limitRig) string {
	keys := r.table.Rows()
	for _, line := range r.request(query("SELECT k FROM t WHERE v <> 'none'")) {
		if quoted, ok := strings.CutPrefix(line, "D "); ok {
			key := strings.Trim(quoted, `"`)
			if keys[key] == "" {
				return "the row " + key + " is committed without its write"
			}
			delete(keys, key)
		}
	}
	for key, function := range keys {
		if function == "raftable_on_commit" {
			return "the key " + key + " is set without its row"
		}
	}
	return ""
}

// portalGenerator generates conversations for limitRig.play. It avoids the cases that the node does not notice
// according to sql-rules.md.
type portalGenerator struct {
	txGenerator
	open       []string // portals that may have rows left
	savepoints int
	// mayFail is set if the node may refuse the transaction: a statement has run while a portal was open.
	mayFail bool
	// mayClose is set if a statement may have closed a portal.
	mayClose bool
	// The names of the prepared statements COMMIT and SELECT 1.
	commit, plain string
}

// prepare returns the messages that prepare COMMIT, ROLLBACK and SELECT 1. Like the clients of a pooler, it assigns the
// same names to other statements each time.
func (g *portalGenerator) prepare() []string {
	order := g.Perm(3)
	name := func(i int) string { return fmt.Sprint("s_", order[i]) }
	g.commit = name(0)
	g.plain = name(1)
	return []string{
		`parse "` + g.commit + `" "COMMIT"`, `parse "` + g.plain + `" "SELECT 1"`, `parse "` + name(2) + `" "ROLLBACK"`,
		"sync",
	}
}

func (g *portalGenerator) transaction() string {
	g.open = nil
	g.savepoints = 0
	g.mayFail = false
	g.mayClose = false
	if g.IntN(6) == 0 { // an implicit transaction
		messages := []string{g.start()}
		for range g.IntN(3) {
			messages = append(messages, g.messages())
		}
		return strings.Join(append(messages, "sync"), ", ")
	}

	parts := []string{`query "BEGIN"`}
	for range 2 + g.IntN(7) {
		switch n := g.IntN(10); {
		case n < 3:
			parts = append(parts, `query "`+g.statement()+`"`)
		case n < 4:
			parts = append(parts, g.messages()+", "+g.messages()+", sync")
		default:
			parts = append(parts, g.messages()+", sync")
		}
	}

	commit := g.oneOf(`query "COMMIT"`, `query "END AND CHAIN"`, `parse "" "COMMIT", bind "" "", execute "", sync`,
		`bind "" "`+g.commit+`", execute "", sync`, `query "SELECT 1; COMMIT"`, `query "EXECUTE `+g.commit+`"`)
	if strings.Contains(commit, "SELECT") || strings.Contains(commit, "EXECUTE") {
		g.interrupt()
	}
	return strings.Join(append(parts, commit), " | ")
}

// interrupt records that another statement runs.
func (g *portalGenerator) interrupt() { g.mayFail = g.mayFail || len(g.open) > 0 }

// messages returns one step in the extended protocol.
func (g *portalGenerator) messages() string {
	n := g.IntN(11)
	switch {
	case n == 10:
		g.interrupt()
		return `bind "" "` + g.plain + `", execute ""`
	case n < 2:
		return `parse "" "` + g.statement() + `", bind "" "", execute ""`
	case n < 3 || len(g.open) == 0:
		return g.start()
	}

	i := g.IntN(len(g.open))
	portal := g.open[i]
	if n < 6 {
		return fmt.Sprintf(`execute "%s" %d`, portal, 1+g.IntN(3))
	}
	g.open = slices.Delete(g.open, i, i+1)
	return fmt.Sprintf(g.oneOf(`execute "%s"`, `close "P" "%s"`), portal)
}

// start inserts up to six rows in a new portal, and fetches the first ones. Some rows have no call, and in others the
// call fails.
func (g *portalGenerator) start() string {
	g.interrupt()
	g.serial++
	portal := fmt.Sprint("p", g.serial)
	g.open = append(g.open, portal)

	function := g.oneOf("raftable", "raftable_on_commit", "raftable_on_commit")
	key := "k"
	if g.IntN(8) == 0 {
		key = "nullif(k,'" + portal + "/4')"
	}
	insert := fmt.Sprintf("INSERT INTO t SELECT '%s/' || g,CASE WHEN g > %s THEN '%s' ELSE 'none' END "+
		"FROM generate_series(1,%d) g RETURNING CASE WHEN v <> 'none' THEN %[3]s(%[5]s,v) END",
		portal, g.oneOf("0", "0", "2"), function, g.IntN(7), key)
	return fmt.Sprintf(`parse "" "%s", bind "%s" "", execute "%[2]s" %d`, insert, portal, 1+g.IntN(3))
}

func (g *portalGenerator) statement() string {
	g.interrupt()
	switch n := g.IntN(12); {
	case n < 3:
		g.savepoints++
		return fmt.Sprint("SAVEPOINT s", g.savepoints)
	case n < 7 && g.savepoints > 0:
		g.savepoints = 1 + g.IntN(g.savepoints)
		g.mayClose = true
		return fmt.Sprint("ROLLBACK TO s", g.savepoints)
	case n < 8 && g.savepoints > 0:
		g.savepoints--
		return fmt.Sprint("RELEASE s", g.savepoints+1)
	case n < 10 && len(g.open) > 0:
		g.mayClose = true
		return g.oneOf("FETCH 1 ", "FETCH ALL ", "FETCH RELATIVE 2 ", "MOVE 1 ", "MOVE ALL ", "CLOSE ") + g.oneOf(g.open...)
	case n == 10:
		g.open = nil
		g.savepoints = 0
		return "ROLLBACK AND CHAIN"
	}
	return g.oneOf("SELECT 1", "SELECT raftable('k')", "SELECT raftable('k','v')", "SELECT 1/0", "RESET ALL")
}
