package compat

import (
	"path/filepath"
	"testing"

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

	w, asApp := newManualWorld(t)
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
	w.program(t, asApp, python, "-B", "python/recipes.py", page, port)
}
