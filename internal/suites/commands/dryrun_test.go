package commands

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/testing/e2e"
)

// TestImportDryRun checks that a dry run prints the entries and sets no key. Its address has no node, so any attempt to
// set a key would fail.
func TestImportDryRun(t *testing.T) {
	t.Parallel()
	const entries = `{"key":"a","value":"1"}` + "\n" + `{"key":"b","value":null}` + "\n"
	const leased = `{"key":"c","\u0076alue":"3"}` + "\n"
	file := filepath.Join(t.TempDir(), "keys.jsonl")
	if err := os.WriteFile(file, []byte(entries+leased), 0o600); err != nil {
		t.Fatal(err)
	}

	r := e2e.Run(t, nil, "import", "--dry-run", "--admin", pgtest.FreeAddress(t), file)
	r.Check(t, 0, entries, "0 keys were set; 1 lease or expiring value was skipped")
}
