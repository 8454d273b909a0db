package need

import (
	"fmt"
	"strings"
	"testing"
)

// failedTest is a test that has failed. It keeps its cleanups and its log.
type failedTest struct {
	testing.TB

	cleanups []func()
	log      string
}

func (*failedTest) Name() string       { return "TestA/it's_1.5" }
func (*failedTest) Failed() bool       { return true }
func (t *failedTest) Cleanup(f func()) { t.cleanups = append(t.cleanups, f) }
func (t *failedTest) Log(args ...any)  { t.log += fmt.Sprintln(args...) }

func TestFailurePrintsItsCommand(t *testing.T) {
	t.Setenv("TEST_SEED", "42")
	t.Setenv("TEST_LEVEL", "quick")

	failed := &failedTest{TB: t}
	if first, second := Seed(failed), Seed(failed); first != 42 || second != 42 {
		t.Errorf("the seeds are %d and %d, want 42", first, second)
	}
	for _, cleanup := range failed.cleanups {
		cleanup()
	}

	const want = `TEST_SEED=42 TEST_LEVEL=quick go test github.com/raftproxy/raftproxy/internal/testing/need ` +
		`-count 1 -run '^TestA$/^it'\''s_1\.5$'`
	if strings.Count(failed.log, want) != 1 {
		t.Errorf("the log is %q, want %q once", failed.log, want)
	}
}

func TestRunSeed(t *testing.T) {
	t.Setenv("TEST_SEED", "")
	if seed, err := RunSeed(); seed != 1 || err != nil {
		t.Errorf("the default is %d, %v, want 1", seed, err)
	}

	t.Setenv("TEST_SEED", "new")
	if _, err := RunSeed(); err == nil {
		t.Error("a word is accepted as a seed")
	}
}
