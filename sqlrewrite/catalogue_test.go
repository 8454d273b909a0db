package sqlrewrite

import (
	"os"
	"strings"
	"testing"
)

// exampleArguments has a valid argument for each kind of parameter.
var exampleArguments = [len(parameters)]string{
	keySlot: "'7'", nameSlot: "'7'", expectedSlot: "'7'", valueSlot: "'7'", conditionsSlot: `'{"7": "7"}'`,
	changesSlot: "'{}'", amountSlot: "0", ttlSlot: "'1 min'", tokenSlot: "NULL", sinceSlot: "NULL", prefixSlot: "''",
	timeoutSlot: "5000",
}

// TestCallsFile checks that the file calls.txt has a call of each function in the catalogue. The tests of other
// packages read it, so that they cover a new function without a change.
func TestCallsFile(t *testing.T) {
	const file = "testdata/calls.txt"
	var want strings.Builder
	for _, f := range functions {
		var args []string
		for _, slot := range f.params {
			if exampleArguments[slot] == "" {
				t.Fatalf("exampleArguments lacks the parameter %s", parameters[slot].name)
			}
			arg := exampleArguments[slot]
			if f.op == OpGet && slot == timeoutSlot {
				arg = "timeout_ms => " + arg
			}
			args = append(args, arg)
		}
		want.WriteString(f.name + "(" + strings.Join(args, ", ") + ")\n")
	}

	if *rewrite {
		if err := os.WriteFile(file, []byte(want.String()), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	if got, err := os.ReadFile(file); err != nil || string(got) != want.String() {
		t.Errorf("%s is out of date (%v): run this test with -rewrite", file, err)
	}
}
