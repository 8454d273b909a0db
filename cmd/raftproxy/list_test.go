package main

import (
	"encoding/json"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/raftproxy/raftproxy/internal/testing/e2e"
)

// TestFailedListIsInvalid checks that the reader of a pipe notices a failed "list --json" without its exit code.
func TestFailedListIsInvalid(t *testing.T) {
	t.Parallel()
	const entry = `{"key":"a","value":"1"}`
	for name, response := range map[string]string{
		"before the first key": "",
		"after one key":        `{"keys":[` + entry,
		"within a key":         `{"keys":[` + entry + `,{"key":"b","val`,
		"after many keys":      `{"keys":[` + strings.Repeat(entry+",", 5000),
	} {
		t.Run(name, func(t *testing.T) {
			node := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
				_, _ = io.WriteString(w, response)
			}))
			defer node.Close()
			address := node.Listener.Addr().String()

			list := e2e.Run(t, nil, "list", "--json", "--admin", address)
			if list.Code != 1 || list.Out == "" || json.Valid([]byte(list.Out)) { // jq accepts empty input
				t.Errorf("list exits with %d and prints %.100q, want 1 and incomplete JSON", list.Code, list.Out)
			}

			file := filepath.Join(t.TempDir(), "list")
			if err := os.WriteFile(file, []byte(list.Out), 0o600); err != nil {
				t.Fatal(err)
			}
			for _, flags := range []string{"--dry-run", "--dry-run --format json"} {
				r := e2e.Run(t, nil, append([]string{"import", "--admin", address, file}, strings.Fields(flags)...)...)
				if r.Code == 0 || r.Out != "" {
					t.Errorf("import %s exits with %d and prints %.100q, want only an error", flags, r.Code, r.Out)
				}
			}
		})
	}
}
