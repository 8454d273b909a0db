package oracle

import (
	"cmp"
	"encoding/json"
	"slices"
	"strconv"
	"strings"
	"testing"

	gocmp "github.com/google/go-cmp/cmp"
)

// TestSentRows checks how many rows of a list the proxy sends to PostgreSQL for a condition. The results of
// such queries are tested in testdata/sql/oracle/lists.txt.
func TestSentRows(t *testing.T) {
	w := sharedWorld(t)
	w.table.Fill(map[string]string{"": "1", "A": "2", "a": "3", "a/1": "4", "a/2": "5", "b": "6", "é": "7"}, nil)
	conditions := []string{
		"r.value = '3'", "r.key = 'a'", "r.key = 'nobody'", "r.key LIKE 'a%'", `r.key LIKE 'a/\1'`, "r.key ^@ 'a/'", "r.key IN ('a', 'A', 'x')",
		"r.key = ANY ('{a,b}')", "r.key LIKE 'a%' AND r.value = '3'", "r.key = 'a' OR r.key = 'b'", "r.key > 'a' AND r.key < 'b'",
		"r.key = $1", "r.key LIKE $1", "r.key = ANY ($1)", "r.key = ANY ($1::text[])", "r.key = $1 AND r.value = $1",
	}
	params := map[string]string{"r.key LIKE $1": "a/%", "r.key = ANY ($1)": `{a,"b"}`, "r.key = ANY ($1::text[])": "{}"} // the other parameters are "a"
	some, unordered := []int{7, 1, 0, 3, 1, 2, 2, 2, 3, 2, 2, 1, 2, 2, 0, 7}, []int{7, 1, 0, 3, 1, 2, 2, 2, 3, 2, 7, 1, 2, 2, 0, 7}
	all := slices.Repeat([]int{7}, len(conditions))
	const ownType = `CREATE TYPE own; CREATE FUNCTION own_in(cstring) RETURNS own LANGUAGE internal IMMUTABLE STRICT AS 'textin';
		CREATE FUNCTION own_out(own) RETURNS cstring LANGUAGE internal IMMUTABLE STRICT AS 'textout'; CREATE TYPE own (INPUT = own_in, OUTPUT = own_out, LIKE = text);
		CREATE FUNCTION same(own, own) RETURNS bool LANGUAGE internal IMMUTABLE STRICT AS 'texteq'; CREATE OPERATOR = (LEFTARG = own, RIGHTARG = own, FUNCTION = same)`
	for _, test := range []struct {
		name, database, before string
		want                   []int
	}{
		{"byte order", "ENCODING 'UTF8' LC_COLLATE 'C'", "", some},
		{"another collation", "ENCODING 'UTF8' LC_COLLATE 'C.UTF-8'", "", unordered},
		{"another encoding", "ENCODING 'LATIN1' LC_COLLATE 'C' LC_CTYPE 'C'", "SET client_encoding = UTF8", all},
		{"repeatable read", "LC_COLLATE 'C'", "BEGIN ISOLATION LEVEL REPEATABLE READ", some},
		{"an operator of another type", "LC_COLLATE 'C'", ownType + "; CREATE CAST (text AS own) WITHOUT FUNCTION AS IMPLICIT", some},
		{"an operator of a type to which keys are cast", "LC_COLLATE 'C'", ownType + "; CREATE CAST (varchar AS own) WITHOUT FUNCTION AS IMPLICIT", all},
	} {
		t.Run(test.name, func(t *testing.T) {
			if _, err := w.behind.ask("CREATE DATABASE sent TEMPLATE template0 " + test.database); err != nil {
				t.Fatal(err)
			}
			c, err := dial(w.behind.network, w.behind.addr, "sent", &names{seen: map[uint32]string{}})
			if err != nil {
				t.Fatal(err)
			}
			defer func() {
				_ = c.c.Close()
				if _, err := w.behind.ask("DROP DATABASE sent WITH (FORCE)"); err != nil {
					t.Error(err)
				}
			}()
			if said := c.query(test.before); strings.HasPrefix(said[0], "E") {
				t.Fatal(said)
			}
			var got []int
			for _, condition := range conditions {
				got = append(got, sentRows(t, c, condition, cmp.Or(params[condition], "a")))
			}
			if diff := gocmp.Diff(test.want, got); diff != "" {
				t.Error(diff)
			}
		})
	}
}

// sentRows returns the number of rows of a list for which PostgreSQL evaluates a condition. The condition may
// have a parameter.
func sentRows(t *testing.T, c *conn, condition, param string) int {
	t.Helper()
	s, mode := &step{text: "EXPLAIN (ANALYZE, FORMAT JSON) SELECT FROM raftable() r WHERE " + condition}, modeSimple
	if strings.Contains(condition, "$1") {
		s.params, mode = []*string{&param}, modeText
	}
	said := c.playStep(s, mode, nil)
	row := slices.IndexFunc(said, func(line string) bool { return strings.HasPrefix(line, "D ") })
	if row < 0 {
		t.Fatal(said)
	}
	text, err := strconv.Unquote(said[row][len("D "):])
	if err != nil {
		t.Fatal(err)
	}
	var plans []struct {
		Plan struct {
			Rows    float64 `json:"Actual Rows"`
			Removed float64 `json:"Rows Removed by Filter"`
		}
	}
	if err := json.Unmarshal([]byte(text), &plans); err != nil {
		t.Fatal(err)
	}
	return int(plans[0].Plan.Rows + plans[0].Plan.Removed)
}
