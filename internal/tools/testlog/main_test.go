package main

import (
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/raftproxy/raftproxy/internal/testing/need"
)

// goTest returns the output of "go test -json" for a package with the given tests.
func goTest(t *testing.T, tests string) string {
	t.Helper()
	dir := t.TempDir()
	for name, text := range map[string]string{
		"go.mod":    "module sample\ngo 1.25\n",
		"a_test.go": "package a\nimport \"testing\"\n" + tests,
	} {
		if err := os.WriteFile(filepath.Join(dir, name), []byte(text), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	cmd := exec.Command("go", "test", "-json", "-vet=off")
	cmd.Dir = dir
	out, _ := cmd.CombinedOutput()
	return string(out)
}

func TestResults(t *testing.T) {
	need.CI(t)
	t.Parallel()
	run := goTest(t, `
func TestWhole(t *testing.T)   { t.Log("quiet") }
func TestSkipped(t *testing.T) { t.Skip("no root") }
func TestShort(t *testing.T)   { t.Run("part", func(t *testing.T) { t.Attr("`+need.RepeatAttr+
		`", "true"); t.Skip("takes long") }) }`)

	var out strings.Builder
	results, err := parse(strings.NewReader(run), &out, &out)
	if rest := shortened(results)["sample"]; err != nil || !slices.Equal(rest, []string{"TestShort"}) {
		t.Errorf("the rest is %q: %v", rest, err)
	}

	summarize(&out, results)
	if s := out.String(); !strings.Contains(s, "no root") || !strings.Contains(s, "sample TestWhole") ||
		strings.Contains(s, "quiet") || strings.Contains(s, "takes long") {
		t.Errorf("the report is:\n%s", s)
	}

	err = checkSkips(results, strings.NewReader("# no root\n\nanother reason\n"))
	if err == nil || !strings.Contains(err.Error(), "TestSkipped") {
		t.Errorf("a skip that is not allowed causes the error %v, want its name", err)
	}
	if err := checkSkips(results, strings.NewReader("^sample TestSkipped: .*no root$\n")); err != nil {
		t.Errorf("an allowed skip causes an error: %v", err)
	}

	for _, incomplete := range []string{"", run[:len(run)/2]} {
		if _, err := parse(strings.NewReader(incomplete), &out, &out); err == nil {
			t.Errorf("no error for an incomplete run:\n%s", incomplete)
		}
	}
}

func TestProgress(t *testing.T) {
	t.Parallel()
	var out strings.Builder
	_, err := parse(strings.NewReader(`{"Time":"2030-01-01T00:00:00Z","Action":"start","Package":"slow"}
{"Time":"2030-01-01T00:00:01Z","Action":"pass","Package":"quick","Test":"TestA"}
{"Time":"2030-01-01T00:00:02Z","Action":"output","Package":"quick","Output":"ok quick\n"}
{"Time":"2030-01-01T00:00:02Z","Action":"pass","Package":"quick"}
{"Time":"2030-01-01T00:00:40Z","Action":"output","Package":"slow","Output":"ok slow\n"}
{"Time":"2030-01-01T00:00:40Z","Action":"pass","Package":"slow"}
`), &out, &out)
	if want := "ok quick\n...\t1 tests have ended; running: slow\nok slow\n"; err != nil || out.String() != want {
		t.Errorf("the report is %q, want %q: %v", &out, want, err)
	}
}

func TestFailures(t *testing.T) {
	need.CI(t)
	t.Parallel()
	for name, tests := range map[string]string{
		"error":    `func TestA(t *testing.T) { t.Run("b", func(t *testing.T) { t.Error("theReason") }) }`,
		"panic":    `func TestA(t *testing.T) { go panic("theReason"); select {} }`,
		"compiler": `func TestA(t *testing.T) { theReason() }`,
		"panic after a parallel test": `import "time"
func TestA(t *testing.T) { t.Parallel(); time.Sleep(time.Second / 2) }
func TestB(t *testing.T) { t.Parallel(); time.Sleep(time.Second); go panic("theReason"); select {} }`,
	} {
		var out strings.Builder
		_, err := parse(strings.NewReader(goTest(t, tests)), &out, &out)
		if err == nil || !strings.Contains(out.String(), "theReason") {
			t.Errorf("%s: %v; the report is:\n%s", name, err, &out)
		}
	}
}

func TestSummaryOfFailure(t *testing.T) {
	need.CI(t)
	t.Parallel()
	run := goTest(t, `func TestA(t *testing.T) { t.Run("b", func(t *testing.T) { t.Error("theReason\ntheLog") }) }`)
	results, _ := parse(strings.NewReader(run), io.Discard, io.Discard)
	var out strings.Builder
	summarize(&out, results)
	if want := "failed: sample TestA/b: a_test.go:3: theReason\n"; !strings.HasSuffix(out.String(), want) {
		t.Errorf("the summary is %q, want the end %q", &out, want)
	}
}
