package stores

import (
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"

	"github.com/raftproxy/raftproxy/internal/testing/need"
)

// installDjangoStore builds the package, and installs it in a new directory, which it returns.
func installDjangoStore(t *testing.T, commit string) (python, site string) {
	python = tool(t, "python/bin/python")
	site = t.TempDir()
	run(t, site, nil, python, "-m", "pip", "install", "--quiet", "--no-index", "--no-deps", "--target", site,
		buildPackage(t, commit, "django", "*.whl"))
	return python, site
}

// TestDjangoSource runs the linter and the type checker.
func TestDjangoSource(t *testing.T) {
	need.CI(t)
	t.Parallel()
	source := inCheckout(t, "client/django")
	run(t, source, nil, tool(t, "python/bin/ruff"), "check", "--no-cache")
	run(t, source, nil, tool(t, "python/bin/ruff"), "format", "--check", "--no-cache")
	run(t, source, nil, tool(t, "python/bin/mypy"), "--cache-dir", t.TempDir())
}

// TestDjango runs our tests and Django's with the oldest and the newest supported Django, and with both drivers.
func TestDjango(t *testing.T) {
	need.CI(t)
	t.Parallel()
	python, site := installDjangoStore(t, checkout)
	oldest, recent := tool(t, "django-oldest"), tool(t, "django-recent")
	world := newWorld(t)
	tests := inCheckout(t, "client/django/tests")

	// The newest Django is in the environment. Its own tests are not packaged, so those of a recent version stand in.
	for _, tc := range []struct{ version, driver, path, suite, through string }{
		{"4.2", "psycopg2", site + ":" + oldest, oldest, "POOLED_URL"},
		{"6.0", "psycopg", site, recent, "NODE_URLS"},
	} {
		t.Run(tc.version, func(t *testing.T) {
			env := slices.Concat(world, []string{
				"DRIVER=" + tc.driver, "PYTHONPATH=" + tc.path + ":" + tests, "PYTHONDONTWRITEBYTECODE=1",
			})
			if version := run(t, site, env, python, "-m", "django", "--version"); !strings.HasPrefix(version, tc.version) {
				t.Fatalf("the version of Django is %s", version)
			}
			t.Log(run(t, site, env, python, tests+"/test_group.py"))
			t.Log(run(t, site, env, python, tests+"/green.py"))
			t.Log(run(t, site, env, python, tests+"/upstream.py", tc.suite+"/tests", variable(world, tc.through)))
		})
	}
}

// TestDjangoFaults runs an application in two processes, which gunicorn forks after it has loaded the application.
func TestDjangoFaults(t *testing.T) {
	need.CI(t)
	t.Parallel()
	python, site := installDjangoStore(t, checkout)
	testFaults(t, func(listen, store string) *exec.Cmd {
		cmd := exec.Command(python, "-m", "gunicorn", "--bind", listen, "--preload", "--workers", "2", "--threads", "8",
			"--no-control-socket", "application")
		cmd.Dir = site
		cmd.Env = append(os.Environ(), "STORE="+store, "PYTHONDONTWRITEBYTECODE=1",
			"PYTHONPATH="+site+":"+inCheckout(t, "client/django/tests"))
		return cmd
	})
}
