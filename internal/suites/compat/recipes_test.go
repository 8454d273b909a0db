package compat

import (
	"path/filepath"
	"testing"

	"github.com/rs/zerolog"

	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/proxy"
)

// TestRecipes runs every SQL block of docs/recipes.md in psycopg's default transaction mode, and checks the outcomes.
func TestRecipes(t *testing.T) {
	need.CI(t)
	needDriver(t, "python3-psycopg", python, "-c", "import psycopg")
	page, err := filepath.Abs("../../../docs/recipes.md")
	if err != nil {
		t.Fatal(err)
	}
	w := &world{pg: pgtest.New(t, pgtest.Options{Auth: "trust"}), table: startTable(t, zerolog.Nop())}
	_, w.host, w.port = w.serve(t, proxy.Config{Upstream: w.pg.Addr()})
	standby, err := w.pg.Standby(t.Context(), "", "")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := standby.Close(); err != nil {
			t.Error(err)
		}
	})
	_, _, port := w.serve(t, proxy.Config{Upstream: standby.Addr()})
	w.program(t, w.through(), python, "-B", "python/recipes.py", page, port)
}
