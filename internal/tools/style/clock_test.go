package style

import (
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// wallClockFiles lists the files that may convert a time to a number, because they pass that time to another process or
// store it.
var wallClockFiles = []string{
	"client/heartbeat.go",                      // compares the current time with the heartbeat in shared memory
	"cluster/node_clock.go",                    // reports the time to other members, and stamps commands
	"cluster/node_featureversion.go",           // derives a new group's first revision from the time
	"cluster/peer_statusmessage.go",            // stores the time at which a member was added
	"internal/api/metrics/metrics.go",          // exports the expiry times of certificates
	"internal/install/init.go",                 // derives the generation number of new secrets from the time
	"internal/postgres/primary/patroni_api.go", // converts a server's start time, as Patroni reports it
	"shm/writer.go",                            // stores the heartbeat in shared memory
}

// TestDurationsIgnoreWallClock checks that only the files in wallClockFiles store a time as a number. A number has no
// reading of the monotonic clock, so a step of the wall clock would change the durations that are derived from it.
func TestDurationsIgnoreWallClock(t *testing.T) {
	toNumber := regexp.MustCompile(`\.Unix(Milli|Micro|Nano)?\(\)`)
	notInProgram := []string{".git", "bench", "bin", "sandbox", "suites", "testdata", "testing", "tools"}

	var found []string
	root := os.DirFS("../../..")
	err := fs.WalkDir(root, ".", func(path string, entry fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case entry.IsDir() && slices.Contains(notInProgram, entry.Name()):
			return fs.SkipDir
		case filepath.Ext(path) != ".go" || strings.HasSuffix(path, "_test.go"):
			return nil
		}

		text, err := fs.ReadFile(root, path)
		if toNumber.Match(text) {
			found = append(found, path)
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}

	if !slices.Equal(found, wallClockFiles) {
		t.Errorf("these files convert times to numbers:\n%q\nwant only:\n%q\nFor durations, keep the time.Time",
			found, wallClockFiles)
	}
}
