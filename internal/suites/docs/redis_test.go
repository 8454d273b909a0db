package docs

import (
	"context"
	"maps"
	"net/http"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/testing/e2e"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/poll"
)

// TestComingFromRedis runs every statement of docs/redis.md, and checks its result and its effect on the table.
func TestComingFromRedis(t *testing.T) {
	need.CI(t)
	t.Parallel()
	statements := redisStatements(t)
	g := e2e.NewGroup(t, group.Options{Nodes: 1})
	url := g.Nodes()[0].URL()

	// A table is written as "a=1 b=2*". The star marks an expiring value, and "k=old*" is created with a TTL of a day.
	// A result has a space between its rows, and "|" between its columns.
	const prefixes = "p/1=x p/2=y* p2=z"
	for _, c := range []struct {
		command, before, result, after string
		renews                         bool // the statement gives k a TTL of 60 seconds
	}{
		{command: "GET", before: "k=old", result: "old", after: "k=old"},
		{command: "GET", result: "NULL"},
		{command: "SET", before: "k=old*", result: "", after: "k=v"},
		{command: "SET EX", before: "k=old", result: "", after: "k=v*", renews: true},
		{command: "SET NX EX", result: "t", after: "k=v*", renews: true},
		{command: "SET NX EX", before: "k=old", result: "f", after: "k=old"},
		{command: "SET KEEPTTL", before: "k=old*", result: "t", after: "k=v*"},
		{command: "SET KEEPTTL", result: "t", after: "k=v"},
		{command: "DEL", before: "k=old* k2=x", result: "", after: "k2=x"},
		{command: "GETDEL", before: "k=old*", result: "old|t"},
		{command: "GETDEL", result: noRows},
		{command: "INCR", result: "1", after: "k=1"},
		{command: "INCR", before: "k=4*", result: "5", after: "k=5*"},
		{command: "INCR, EXPIRE NX", result: "1", after: "k=1*", renews: true},
		{command: "INCR, EXPIRE NX", before: "k=4*", result: "5", after: "k=5*"},
		{command: "INCR, EXPIRE NX", before: "k=4", result: "5", after: "k=5"},
		{command: "EXPIRE", before: "k=old", result: "t", after: "k=old*", renews: true},
		{command: "EXPIRE", before: "k=old*", result: "t", after: "k=old*", renews: true},
		{command: "EXPIRE", result: noRows},
		{command: "TTL", before: "k2=x*", result: noRows, after: "k2=x*"},
		{command: "MGET", before: "a=1 b=2* c=3", result: "a|1 b|2", after: "a=1 b=2* c=3"},
		{command: "MGET", before: "b=2", result: "b|2", after: "b=2"},
		{command: "SCAN", before: prefixes, result: "p/1 p/2", after: prefixes},
		{command: "SCAN, counting", before: prefixes, result: "2", after: prefixes},
		{command: "SCAN, DEL", before: prefixes, result: " ", after: "p2=z"},
		{command: "SCAN, DEL", before: "p2=z", result: noRows, after: "p2=z"},
		{command: "MULTI, MSET", result: "|", after: "a=1 b=2*"},
		{command: "WATCH, MULTI", before: "a=1", result: "t", after: "a=2 b=3"},
		{command: "WATCH, MULTI", before: "a=0", result: "f", after: "a=0"},
	} {
		t.Run(c.command+" on "+c.before, func(t *testing.T) {
			s := sessionWithTable(t, url, c.before)
			if got := rowsOf(s, statements.take(t, c.command)); got != c.result {
				t.Errorf("got the result %q, want %q", got, c.result)
			}
			const table = "SELECT key || '=' || value || CASE WHEN token IS NULL THEN '' ELSE '*' END " +
				`FROM raftable_changes() WHERE key IS NOT NULL ORDER BY key COLLATE "C"`
			if got := strings.TrimPrefix(rowsOf(s, table), noRows); got != c.after {
				t.Errorf("got the table %q, want %q", got, c.after)
			}
			if got := hasTTLOfAMinute(t, g.Nodes()[0]); got != c.renews {
				t.Errorf("k has a TTL of 60 seconds: got %v, want %v", got, c.renews)
			}
		})
	}

	t.Run("TTL", func(t *testing.T) {
		s := sessionWithTable(t, url, "")
		start := s.Run("SELECT clock_timestamp()")
		s.Run(statements.take(t, "SET EX"))
		remaining := s.Run(statements.take(t, "TTL"))
		if s.Run("SELECT '"+remaining+"' BETWEEN '60s' - (clock_timestamp() - '"+start+"') AND interval '60s'") != "t" {
			t.Errorf("got %s, want 60 seconds minus the time since the write", remaining)
		}
	})

	t.Run("pages", func(t *testing.T) {
		s := sessionWithTable(t, url, "")
		s.Run("SELECT raftable('p/' || n, 'v') FROM generate_series(100, 200) AS n")
		scan := statements.take(t, "SCAN")
		first := strings.Fields(rowsOf(s, scan))
		second := rowsOf(s, strings.Replace(scan, "''", "'"+first[len(first)-1]+"'", 1))
		if len(first) != 100 || second != "p/200" {
			t.Errorf("got the pages %v and %q, want 100 keys, and then p/200", first, second)
		}
	})

	t.Run("subscription", func(t *testing.T) {
		listener, publisher := e2e.ConnectTo(t, url), e2e.ConnectTo(t, url)
		listener.Run(statements.take(t, "SUBSCRIBE"))
		ctx, cancel := context.WithTimeout(t.Context(), poll.Limit)
		defer cancel()
		for range 2 { // the same message arrives again
			publisher.Run("SELECT raftable('other', 'v')")
			publisher.Run(statements.take(t, "PUBLISH"))
			n, err := listener.WaitForNotification(ctx)
			if err != nil || !strings.Contains(n.Payload, `"key":"news/eu","value":"hello"`) {
				t.Fatalf("got %+v and %v, want the message", n, err)
			}
		}
	})

	if len(statements.unused) > 0 && !t.Failed() {
		t.Errorf("these commands have no check: %q", slices.Sorted(maps.Keys(statements.unused)))
	}
}

// redisTable holds the statements in the table of docs/redis.md, by their Redis command.
type redisTable struct {
	sql    map[string]string
	unused map[string]bool
}

// redisStatements reads the page's table, and checks that the page has no statement elsewhere.
func redisStatements(t *testing.T) redisTable {
	t.Helper()
	page, err := os.ReadFile("../../../docs/redis.md")
	must(t, err)

	table := redisTable{map[string]string{}, map[string]bool{}}
	for _, row := range regexp.MustCompile("(?m)^\\| (`.*?) \\| `(.*?)` \\|").FindAllStringSubmatch(string(page), -1) {
		command := strings.ReplaceAll(row[1], "`", "")
		table.sql[command] = row[2]
		table.unused[command] = true
	}
	if all := regexp.MustCompile("[`\n](SELECT|LISTEN) ").FindAll(page, -1); len(all) != len(table.sql) {
		t.Fatalf("the page has %d statements, but its table has %d commands", len(all), len(table.sql))
	}
	return table
}

// take returns the statement for a command, and records that the command has a check.
func (r redisTable) take(t *testing.T, command string) string {
	t.Helper()
	if r.sql[command] == "" {
		t.Fatalf("the page has no row for %s", command)
	}
	delete(r.unused, command)
	return r.sql[command]
}

// sessionWithTable opens a session, and replaces the table's contents with keys in the form "a=1 b=2*".
func sessionWithTable(t *testing.T, url, keys string) e2e.Session {
	t.Helper()
	s := e2e.ConnectTo(t, url)
	s.Run("SELECT raftable(key, NULL) FROM raftable()")
	for pair := range strings.FieldsSeq(keys) {
		pair, expires := strings.CutSuffix(pair, "*")
		arguments := "'" + strings.Replace(pair, "=", "', '", 1) + "'"
		if expires {
			s.Run("SELECT raftable_expiring(" + arguments + ", '1 day')")
		} else {
			s.Run("SELECT raftable(" + arguments + ")")
		}
	}
	return s
}

// noRows is the result of rowsOf for a statement that returns no rows.
const noRows = "no rows"

// rowsOf runs a statement, and returns its result with a space between the rows, and "|" between the columns.
func rowsOf(s e2e.Session, sql string) string {
	s.Helper()
	result := s.PgConn().ExecParams(s.Context(), sql, nil, nil, nil, nil).Read()
	if result.Err != nil {
		s.Fatalf("%s has failed: %v", sql, result.Err)
	}
	if len(result.Rows) == 0 {
		return noRows
	}

	var rows []string
	for _, row := range result.Rows {
		columns := slices.Repeat([]string{"NULL"}, len(row))
		for i, value := range row {
			if value != nil {
				columns[i] = string(value)
			}
		}
		rows = append(rows, strings.Join(columns, "|"))
	}
	return strings.Join(rows, " ")
}

// hasTTLOfAMinute reports whether the node lists the key k with a TTL of 60 seconds.
func hasTTLOfAMinute(t *testing.T, node *group.Node) bool {
	t.Helper()
	status, body := e2e.HTTPGet(t, node, "/v1/locks?prefix=k")
	if status != http.StatusOK {
		t.Fatalf("cannot list the expiring values: %d, %s", status, body)
	}
	return regexp.MustCompile(`"key":"k",[^}]*"ttl_seconds":60\b`).MatchString(body)
}
