package stores

import (
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"github.com/raftproxy/raftproxy/internal/sandbox/admit"
	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/sys/child"
	"github.com/raftproxy/raftproxy/internal/testing/e2e"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/poll"
)

// TestDjangoExample checks that the steps in the Django example's README work and print the expected output.
func TestDjangoExample(t *testing.T) {
	need.CI(t)
	t.Parallel()
	python, site := installDjangoStore(t, checkout)
	followExample(t, "client/django/example", site, `export PATH="`+filepath.Dir(python)+`:$PATH"`)
}

// TestDjangoExampleLogsErrors checks the README's promise that the log has the reason for a failed request.
func TestDjangoExampleLogsErrors(t *testing.T) {
	need.CI(t)
	t.Parallel()
	python, site := installDjangoStore(t, checkout)
	n := startNodes(t, group.Options{Nodes: 1})[0]
	env := []string{
		"NODES=" + urlOf("app", n.Postgres.Addr()), "SECRET=test", "PYTHONDONTWRITEBYTECODE=1",
		"PYTHONPATH=" + site + ":" + inCheckout(t, "client/django/example"),
	}
	log := run(t, site, env, python, "-c", "import app, django, django.test; django.setup(); "+
		"django.test.Client(raise_request_exception=False, HTTP_HOST='127.0.0.1').get('/report')")
	if want := "leads to PostgreSQL itself"; !strings.Contains(log, want) {
		t.Errorf("the log lacks %q:\n%s", want, log)
	}
}

// TestNodeExample checks that the steps in the Express example's README work and print the expected output.
func TestNodeExample(t *testing.T) {
	need.CI(t)
	t.Parallel()
	followExample(t, "client/node/example", installNodeStores(t, checkout), "")
}

// exampleOutput matches the whole output of an example's steps. Its three capture groups are the three copies of the
// cached page.
var exampleOutput = regexp.MustCompile(`^.*\n` + // from "raftproxy cache add"
	`You are not logged in\.\n` +
	`You are logged in as ann\.\n` +
	// Allow more than four attempts, because the rate limit resets if a new minute begins.
	`(?:The user or the password is wrong\.\n){4,}Too many attempts\..*\n` +
	`(This report .*)\n(This report .*)\n` +
	`(?:cache\nsession\nstrict|keyv\nrate\nsession)\n` + // the key prefixes of the Django example or of the Node example
	`PREFIX +KEYS +BYTES\n\S+ +[1-9]\d* +\d+\n` +
	`You are logged in as ann\.\n(This report .*)\n` +
	`You are not logged in\.\n$`)

// followExample runs the shell blocks of an example's README in one shell, and checks their output. The package is
// already installed in the site directory, so the activate command replaces the block that would download modules.
func followExample(t *testing.T, example, site, activate string) {
	t.Helper()
	need.Program(t, "curl")
	need.Program(t, "psql")
	if err := os.CopyFS(site, os.DirFS(inCheckout(t, example))); err != nil {
		t.Fatal(err)
	}
	var blocks []string
	for _, m := range regexp.MustCompile("(?s)```sh\n(.*?)```").FindAllStringSubmatch(textOf(site+"/README.md"), -1) {
		blocks = append(blocks, m[1])
	}
	if len(blocks) < 4 || blocks[0] != "make demo\n" || !strings.Contains(blocks[1], "cp "+example+"/app.") {
		t.Fatalf("the blocks are %q, want the demo, the installation, the variables and the steps", blocks)
	}

	demoLog := startDemo(t)
	printed := func(pattern string) (values []string) {
		for _, m := range regexp.MustCompile(pattern).FindAllStringSubmatch(textOf(demoLog), -1) {
			values = append(values, m[1])
		}
		if len(values) == 0 {
			t.Fatalf("the demo has printed no %q:\n%s", pattern, textOf(demoLog))
		}
		return values
	}
	leader := printed(`kill -9 (\d+)`)[0]
	_, port, _ := net.SplitHostPort(pgtest.FreeAddress(t))

	// Replace the README's sample ports and process ID with those of the running demo. None may remain, since it could
	// belong to another program on this machine.
	var replacements []string
	for sample, value := range map[string]string{
		"ports=(40001 40002 40003) ": "ports=(" + strings.Join(printed(`psql .* -p (\d+)`), " ") + ") ",
		"PGPASSWORD=ABC123 ":         "PGPASSWORD=" + printed(`PGPASSWORD=(\w+)`)[0] + " ",
		"admin=127.0.0.1:40004 ":     "admin=" + printed(`--admin (\S+)`)[0] + " ",
		"leader=12345 ":              "leader=" + leader + " ",
		"PORT=8000 ":                 "PORT=" + port + " ",
	} {
		if !strings.Contains(blocks[2], sample) {
			t.Fatalf("this block has no %q:\n%s", sample, blocks[2])
		}
		replacements = append(replacements, sample, value)
	}
	variables := strings.NewReplacer(replacements...).Replace(blocks[2])

	said := runSteps(t, site, activate+"\n"+variables+strings.Join(blocks[3:], ""))
	if m := exampleOutput.FindStringSubmatch(said); m == nil || m[1] != m[2] || m[1] != m[3] {
		t.Fatalf("the steps have printed:\n%s\nwant three equal reports in %q\napp.log:\n%s",
			said, exampleOutput, textOf(site+"/app.log"))
	}
	poll.Until(t, "the demo reports the leader's end", func() bool {
		return strings.Contains(textOf(demoLog), "(process "+leader+") has exited")
	})
}

// startDemo runs the same command as "make demo" until the test ends. It returns the file with the demo's output.
func startDemo(t *testing.T) (log string) {
	t.Helper()
	admit.Test(t, admit.Nodes)
	cmd := exec.Command(e2e.Program(), "demo", "--nodes", "3")
	out := newOutput(t)
	cmd.Stdout, cmd.Stderr = out, out
	demo, err := child.Start(cmd, syscall.SIGTERM)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := demo.Stop(syscall.SIGINT, poll.Limit); err != nil {
			t.Errorf("cannot stop the demo: %v", err)
		}
	})

	poll.For(t, "the demo is ready", func() error {
		text := textOf(out.Name())
		if !demo.Running() {
			t.Fatalf("the demo has ended:\n%s", text)
		}
		if !strings.Contains(text, "Ctrl-C ends") {
			return errors.New(text)
		}
		return nil
	})
	return out.Name()
}

// runSteps runs a script, which must succeed, and returns its standard output. Its background jobs end with it.
func runSteps(t *testing.T, site, script string) string {
	t.Helper()
	cmd := exec.Command("bash", "-exc", "trap 'kill $(jobs -p) 2>/dev/null || true' EXIT\n"+script)
	cmd.Dir = site
	cmd.Env = append(os.Environ(), e2e.PathVariable(), "no_proxy=127.0.0.1")
	out, trace := newOutput(t), newOutput(t)
	cmd.Stdout, cmd.Stderr = out, trace
	shell, err := child.Start(cmd, syscall.SIGTERM)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = shell.Kill() })

	poll.For(t, "the steps have ended", func() error {
		if shell.Running() {
			return fmt.Errorf("they have reached this point:\n%s", textOf(trace.Name()))
		}
		return nil
	})
	if err := shell.Wait(); err != nil {
		t.Fatalf("a step has failed: %v\n%s\noutput:\n%s\napp.log:\n%s",
			err, textOf(trace.Name()), textOf(out.Name()), textOf(site+"/app.log"))
	}
	return textOf(out.Name())
}

// newOutput creates a file for the output of a process.
func newOutput(t *testing.T) *os.File {
	t.Helper()
	file, err := os.Create(filepath.Join(t.TempDir(), "output"))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = file.Close() })
	return file
}

// textOf returns the contents of a file, or else the error's message.
func textOf(path string) string {
	text, err := os.ReadFile(path)
	if err != nil {
		return err.Error()
	}
	return string(text)
}
