package compat

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/testing/need"
)

// TestOldClients runs old versions of drivers with TLS. They rely on details of PostgreSQL that the protocol does not
// promise. For example, most versions of libpq hang if a TLS record has more than 8 KiB. CI tests libpq 14.5, and the
// night level adds libpq 9.6, node-postgres 7 and pgx 4.
func TestOldClients(t *testing.T) {
	need.CI(t)
	w := newWorld(t, true)
	t.Run("libpq 14.5", func(t *testing.T) { w.testWorkload(t, "libpq-14.5", "140005") })

	t.Run("night", func(t *testing.T) {
		need.Night(t, "its clients need further downloads")
		t.Run("node-postgres 7", w.testOldNode)
		t.Run("pgx 4", w.testOldPgx)
		t.Run("libpq 9.6", func(t *testing.T) {
			w.useMD5(t) // libpq supports SCRAM only since version 10
			w.testWorkload(t, "libpq-9.6.3", "90603")
		})
	})
}

// oldClient returns a directory that internal/tools/oldclients.sh has installed.
func oldClient(t *testing.T, name string) string {
	t.Helper()
	dir := filepath.Join("/var/cache/raftproxy-clients", name)
	_, err := os.Stat(dir + "/complete")
	need.Installed(t, err)
	return dir
}

// testWorkload runs the random workload in c/workload.c with an old libpq, and checks that PQlibVersion returns the
// given version. Each random seed first runs directly against PostgreSQL, so that a later failure can be attributed to
// the proxy.
func (w *world) testWorkload(t *testing.T, libpq, version string) {
	const seeds, steps = 3, "400"
	library := "LD_LIBRARY_PATH=" + oldClient(t, libpq) + "/lib"
	installed := driverNamed("libpq")
	needDriver(t, installed.packages, installed.probe...)
	workload := filepath.Join(t.TempDir(), "workload")
	w.program(t, nil, "sh", "-c",
		`gcc -Wall -Wextra -Werror -O1 -I$(pg_config --includedir) -o "$0" c/workload.c -lpq`, workload)

	first := need.Seed(t)
	for seed := first; seed < first+seeds; seed++ {
		run := func(route string, env []string, args ...string) {
			args = append([]string{workload, fmt.Sprint(seed), steps}, args...)
			out, errs, err := w.attempt(t, append(env, library), "", args...)
			if err != nil {
				t.Fatalf("seed %d, %s: %v\n%s", seed, route, err, errs)
			}
			if out != "libpq "+version+"\n" {
				t.Fatalf("the workload ran with %q, want version %s", out, version)
			}
		}
		run("without the proxy", w.direct())
		run("through the proxy", w.through())
		run("with the table", w.through(), "table")
	}
	w.idle(t)
}

// testOldNode runs the node-postgres checks with node-postgres 7 on Node.js 12.
func (w *world) testOldNode(t *testing.T) {
	d := driverNamed("node-postgres")
	node := oldClient(t, "nodejs-12") + "/bin/node"
	d.probe = []string{node, "--version"}
	// Run a copy of the script, because Node would prefer the node_modules directory beside the original.
	d.build = []string{"cp", "node/nodepg.js", "{}"}
	d.run = []string{"env", "NODE_PATH=" + oldClient(t, "node") + "/node_modules", node, "{}/nodepg.js"}
	w.testDriver(t, d)
}

// testOldPgx runs a test program with pgx 4, directly and through the proxy. The program has its own Go module, so that
// raftproxy does not depend on pgx 4.
func (w *world) testOldPgx(t *testing.T) {
	program := filepath.Join(t.TempDir(), "pgx")
	w.program(t, nil, "go", "build", "-C", "old/pgx", "-buildvcs=false", "-o", program, ".")
	w.program(t, w.direct(), program)
	w.program(t, w.through(), program, "table")
	w.idle(t)
}

func driverNamed(name string) driver {
	return drivers[slices.IndexFunc(drivers, func(d driver) bool { return d.name == name })]
}

// useMD5 changes the server's authentication from SCRAM to MD5.
func (w *world) useMD5(t *testing.T) {
	t.Helper()
	err := pgtest.Execute(t.Context(), w.pg.URL(), "SET password_encryption = md5",
		"ALTER ROLE CURRENT_USER PASSWORD '"+strings.ReplaceAll(password, "'", "''")+"'")
	if err != nil {
		t.Fatal(err)
	}
	w.program(t, nil, "sed", "-i", "s/scram-sha-256/md5/", filepath.Join(w.pg.DataDir(), "pg_hba.conf"))
	if err := w.pg.Restart(t.Context()); err != nil {
		t.Fatal(err)
	}
}
