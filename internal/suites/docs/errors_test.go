package docs

import (
	"flag"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/raftproxy/raftproxy/internal/testing/need"
)

var update = flag.Bool("update", false, "rewrite testdata/errors.txt")

// TestErrors runs the commands in testdata/errors.txt, and compares the output with the text below each command.
func TestErrors(t *testing.T) {
	need.CI(t)
	t.Parallel()
	const file = "testdata/errors.txt"
	want, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}

	m := newMachines(t, 1)[0]
	//nolint:lll // raw string
	m.run(t, `
install bin/raftproxy /usr/local/bin/
cat >/usr/local/bin/sql <<'SQL'
#!/bin/bash
PGPASSWORD=secret psql "host=127.0.0.1 port=6432 user=postgres" -AtX -v VERBOSITY=verbose -c "$1" 2>&1 | grep -v ^LOCATION # which differs between versions
SQL
cat >/usr/local/bin/log <<'LOG'
#!/bin/bash
# Prints the log of a node until its table answers and the lines in /tmp/want have appeared, and for two more seconds.
lines() {
	grep -v "the table is not available\|the table is available again" /tmp/said | sed -E 's/.*"level":"(\w+)","part":"(\w+)".*"message":"([^"]*)".*/\1 \2: \3/' | sort -u # sorted, since some parts begin at the same time
}
"$@" >/tmp/said 2>&1 &
node=$!
until raftproxy list --admin 127.0.0.1:8002 >/dev/null 2>&1 || ! kill -0 $node; do sleep 0.1; done
while [ $SECONDS -lt 60 ] && grep -v 'draining$\|stopped$' /tmp/want | grep -qvxF "$(lines)"; do sleep 0.1; done
sleep 2; kill $node; wait $node
lines
LOG
chmod +x /usr/local/bin/sql /usr/local/bin/log
runuser -u postgres -- psql -qc "ALTER ROLE postgres PASSWORD 'secret'" -c "CREATE TABLE t (v text)"
runuser -u postgres -- psql -qc "ALTER SYSTEM SET ssl = off" -c "SELECT pg_reload_conf()" # otherwise each node warns that it has no TLS`)

	const flags = "--log-level error --node-id 1 --peers 1=127.0.0.1:"
	m.run(t, "cat >/tmp/env <<'E'\ngood='"+flags+"7001 --data-dir /tmp/data --shm-path /tmp/table'\n"+
		"other='"+strings.Replace(flags, "error", "warn", 1)+
		"7002 --max-clients 50 --data-dir /tmp/other --admin 127.0.0.1:8002 --listen 127.0.0.1:6433'\nE")

	var got strings.Builder
	lines := slices.Collect(strings.Lines(string(want)))
	for i, line := range lines {
		command, ok := strings.CutPrefix(line, "$ ")
		switch {
		case ok:
			got.WriteString(line)
			expected := ""
			for _, next := range lines[i+1:] {
				text, indented := strings.CutPrefix(next, "  ")
				if !indented {
					break
				}
				expected += text
			}

			if strings.Contains(command, "log raftproxy ") {
				m.run(t, "cat >/tmp/want <<'E'\n"+expected+"E")
			}
			out := m.run(t, ". /tmp/env\n{ "+strings.TrimSpace(command)+"\n} || true")
			out = regexp.MustCompile(`\b[0-9a-f]{16}\b`).ReplaceAllString(strings.TrimRight(out, "\n"), "…")
			if out != "" {
				got.WriteString("  " + strings.ReplaceAll(out, "\n", "\n  ") + "\n")
			}
		case !strings.HasPrefix(line, "  "):
			got.WriteString(line)
		}
	}

	if *update {
		if err := os.WriteFile(file, []byte(got.String()), 0o600); err != nil {
			t.Fatal(err)
		}
		return
	}
	if d := cmp.Diff(string(want), got.String()); d != "" {
		t.Errorf("the output has changed (-want +got):\n%s", d)
	}
}
