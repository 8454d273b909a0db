package stores

import (
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/testing/need"
)

// contract returns the rows of the contract table in docs/dev/stores.md that apply to a package. Each row maps column
// names to cells.
func contract(t *testing.T, l language) (rows []map[string]string) {
	page, err := os.ReadFile(inCheckout(t, "docs/dev/stores.md"))
	if err != nil {
		t.Fatal(err)
	}
	table := string(page)[strings.Index(string(page), "| operation |"):]
	table, _, _ = strings.Cut(table, "\n\n")

	lines := strings.Split(table, "\n")
	names := strings.Split(lines[0], "|")
	for _, line := range lines[2:] {
		row := map[string]string{}
		for i, cell := range strings.Split(line, "|") {
			if name := strings.TrimSpace(names[i]); name != "" {
				row[name] = strings.TrimSpace(cell)
			}
		}
		if _, known := operations[row["operation"]]; !known || len(row) != 4+len(contractFaults) {
			t.Fatalf("the test does not know the operation or a column in %s", line)
		}
		if row["package"] == "both" || row["package"] == l.name {
			rows = append(rows, row)
		}
	}
	return rows
}

// A family is a kind of stored item: cache values, sessions or counters. It names the operations that create an item
// with the value 1, read it, and remove it.
type family struct{ create, read, remove string }

var (
	cacheValues = family{"set", "get", "delete"}
	sessions    = family{"login", "load", "logout"}
	counters    = family{"increment", "count", ""}
)

// An operation describes the expected effect of one of the calls in the contract table of docs/dev/stores.md. The tests
// always pass 2 as the call's value.
type operation struct {
	family
	before, after string // the key's value before and after the call
}

var operations = map[string]operation{
	"get":       {cacheValues, "1", "1"},
	"set":       {cacheValues, "1", "2"},
	"add":       {cacheValues, none, "2"},
	"incr":      {cacheValues, "1", "2"},
	"touch":     {cacheValues, "1", "1"},
	"delete":    {cacheValues, "1", none},
	"clear":     {cacheValues, "1", none},
	"increment": {counters, "1", "2"},
	"login":     {sessions, none, "2"},
	"load":      {sessions, "1", "1"},
	"save":      {sessions, "1", "2"},
	"renew":     {sessions, "1", "1"},
	"logout":    {sessions, "1", none},
}

// prepare stores the value that the operation expects to find, and returns its key. For a session operation, it also
// makes each client load the session.
func (o operation) prepare(t *testing.T, clients ...client) (key string) {
	key = "key" + newPrefix()
	if o.before == none {
		return key
	}

	result := clients[0].must(t, o.create, key, 1)
	if o.family == sessions {
		key = result
		for _, c := range clients[1:] {
			c.must(t, o.read, key, 0)
		}
	}
	return key
}

// A contractFault is one of the faults that head the columns of the contract table in docs/dev/stores.md.
type contractFault struct {
	name  string
	first fault // applied to the first statement that the fault affects
	later fault // applied to all later statements
}

const idleDetail = "The session was idle. Nothing was executed after the last ReadyForQuery."

var contractFaults = []contractFault{
	{name: "no node"},
	{name: "login refused"},
	{name: "refused", first: fault{refusal: "42501"}},
	{name: "table full", first: fault{refusal: "53400"}},
	{name: "40003", first: fault{refusal: "40003"}},
	{name: "idle stop", first: fault{stopDetail: idleDetail}},
	{name: "other 57P01", first: fault{stopDetail: "Any open transaction is lost."}},
	{name: "lost answer", first: fault{loseAnswer: true}},
	{name: "silent node", first: fault{swallow: true}},
	{name: "lost answer, then refused", first: fault{loseAnswer: true}, later: fault{refusal: "42501"}},
}

// TestContract checks that the store packages behave as the table in docs/dev/stores.md promises, for each operation in
// a race and under each fault.
func TestContract(t *testing.T) {
	need.CI(t)
	t.Parallel()
	forEach(t, allDrivers, func(t *testing.T, l language) {
		start := l.install(t, checkout)
		first, second := start(), start()
		nodes := startNodes(t, group.Options{Nodes: 3})
		urls := []string{urlOf("app", nodes[0].Listen), urlOf("app", nodes[1].Listen)}
		rows := contract(t, l)

		for _, row := range rows {
			t.Run("race/"+row["operation"], func(t *testing.T) {
				a, b := first.client(urls[0], "race/"), second.client(urls[1], "race/")
				for range 10 {
					checkRace(t, row, a, b)
				}
			})
		}

		for _, f := range contractFaults {
			t.Run(f.name, func(t *testing.T) {
				var all sync.WaitGroup // run the rows concurrently, since some calls wait for their timeout
				defer all.Wait()
				for _, row := range rows {
					if row[f.name] == "" {
						continue
					}
					r, other := newRelay(t, nodes[0].Listen), newRelay(t, nodes[1].Listen)
					prefix := newPrefix()
					c, witness := first.client(r.url(), prefix), second.client(other.url(), prefix)
					all.Go(func() { checkFault(t, row, f, r, c, witness) })
				}
			})
		}
	})
}

// checkRace makes eight concurrent calls of an operation from two processes, and checks the results against the row's
// "in a race" column.
func checkRace(t *testing.T, row map[string]string, a, b client) {
	name, rule := row["operation"], row["in a race"]
	o := operations[name]
	key := o.prepare(t, a, b)

	var calls []func() reply
	for i := range 8 {
		calls = append(calls, []client{a, b}[i%2].begin(name, key, 2))
		if rule == "a deletion wins" && i == 3 {
			calls = append(calls, a.begin(o.remove, key, 0))
		}
	}
	var results []string
	for _, await := range calls {
		r := await()
		if r.Error != "" {
			t.Fatalf("a call has failed with %s: %s", r.Error, r.Message)
		}
		results = append(results, r.text())
	}
	slices.Sort(results)

	want := o.after
	switch rule {
	case "no call fails":
	case "a deletion wins":
		want = none
	case "one returns true":
		if got := strings.Join(results, " "); got != strings.Repeat("false ", 7)+"true" {
			t.Fatalf("the results are %s", got)
		}
	case "each counts once":
		want = "9"
		if got := strings.Join(results, " "); got != "2 3 4 5 6 7 8 9" {
			t.Fatalf("the results are %s", got)
		}
	default:
		t.Fatalf("the test does not know the rule %q", rule)
	}

	if name == "login" {
		key = results[0]
	}
	if got := b.must(t, o.read, key, 0); got != want {
		t.Fatalf("the value is %s afterwards, want %s", got, want)
	}
}

// checkFault injects a fault into one call through the relay, and checks the outcome against the contract's row. The
// witness client reads the resulting value through another node.
func checkFault(t *testing.T, row map[string]string, f contractFault, r *relay, c, witness client) {
	name := row["operation"]
	o := operations[name]
	if waitsForLimit := f.first.swallow || f.name == "no node"; waitsForLimit {
		c.limit = 15 * time.Second
	}
	key := o.prepare(t, c)

	var hits atomic.Int64 // number of statements seen so far that the fault can affect
	r.setFaults(func(isWrite bool) fault {
		if isHit := isWrite || name == o.read; isHit && hits.Add(1) == 1 {
			return f.first
		}
		if hits.Load() > 0 {
			return f.later
		}
		return fault{}
	})
	if f.name == "no node" {
		r.cut()
		// Make a throwaway call first. Otherwise the tested call might use the old connection before it has closed, and
		// see a lost response instead of a missing node.
		c.call(o.read, "missing", 0)
	}
	if f.name == "login refused" {
		defer refuseNextCall(t, r, c)()
	}

	result := c.call(name, key, 2)
	if name == "login" && result.Error == "" {
		key = result.text()
	}
	value := witness.must(t, o.read, key, 0)

	got := strings.TrimPrefix(result.Error, "Outcome")
	valueIsRight := value == o.before
	switch {
	case name == "set" && f.name == "table full" && row["package"] == "Node":
		valueIsRight = value == none
	case got == "":
		got = "ok"
		valueIsRight = value == o.after && (name != o.read || result.text() == value)
	case got == "Unknown":
		valueIsRight = value == o.before || value == o.after
	}
	if got != row[f.name] || !valueIsRight {
		t.Errorf("%s: the outcome is %s (%s), and the value %s; want %s", name, got, result.Message, value, row[f.name])
	}
	if isRepeated := hits.Load() > 1; f.name == "lost answer" && isRepeated != (row["repeated"] != "no") {
		t.Errorf("%s was sent %d times, but the column \"repeated\" says %q", name, hits.Load(), row["repeated"])
	}
}

// TestFirstRelease checks that the current packages and the first released ones can use each other's cache values,
// sessions and counters.
func TestFirstRelease(t *testing.T) {
	need.CI(t)
	t.Parallel()
	forEach(t, bothLanguages, func(t *testing.T, l language) {
		url := urlOf("app", startNodes(t, group.Options{Nodes: 1})[0].Listen)
		released := l.install(t, firstRelease)().client(url, "cache/")
		current := l.install(t, checkout)().client(url, "cache/")

		if l.name == django.name {
			current.must(t, "set_page", "compressed", 50_000)
			if got := released.must(t, "get_page", "compressed", 0); got != "50000" {
				t.Errorf("the old package finds %s paragraphs in a compressed page", got)
			}
		}

		for _, row := range contract(t, l) {
			name := row["operation"]
			o := operations[name]
			for creator, pair := range map[string][2]client{"old": {released, current}, "new": {current, released}} {
				key := o.prepare(t, pair[0], pair[1])
				result := pair[1].must(t, name, key, 2)
				if name == "login" {
					key = result
				}
				if got := pair[0].must(t, o.read, key, 0); got != o.after || (name == o.read && result != got) {
					t.Errorf("%s on a key of the %s package returns %s and leaves %s, want %s",
						name, creator, result, got, o.after)
				}
			}
		}
	})
}
