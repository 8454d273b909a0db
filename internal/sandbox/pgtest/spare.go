package pgtest

import (
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
)

// A server changes few of its thousand files, and copying the others costs more than its start. So the unchanged files
// of a closed server stay next to their template, as a spare directory, and the next server copies only the rest.
// Processes need no lock for this: a rename is atomic, and does not replace a directory.

// maxSpares is the number of spare directories of a template. Each has about 20 MB.
const maxSpares = 8

func sparePath(template string, n int) string { return fmt.Sprint(template, ".spare", n) }

// takeSpare moves a spare directory to dataDir, unless none exists on the same file system.
func takeSpare(template, dataDir string) {
	for n := range maxSpares {
		if os.Rename(sparePath(template, n), dataDir) == nil {
			return
		}
	}
}

// keepSpare turns dataDir into a spare directory, if it can. No process may use dataDir.
func keepSpare(template, dataDir string) {
	if removeChanges(template, dataDir) != nil {
		return
	}
	for n := range maxSpares {
		if os.Rename(dataDir, sparePath(template, n)) == nil {
			return
		}
	}
}

// removeChanges removes the files and directories that are new in dataDir, or have changed since copyTree.
func removeChanges(template, dataDir string) error {
	entries, err := os.ReadDir(dataDir)
	if err != nil {
		return err
	}
	for _, entry := range entries {
		original, path := filepath.Join(template, entry.Name()), filepath.Join(dataDir, entry.Name())
		switch {
		case !isCopy(entry, original):
			err = os.RemoveAll(path)
		case entry.IsDir():
			err = removeChanges(original, path)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// isCopy reports whether entry is an unchanged copy of original. It ignores the contents of a directory.
func isCopy(entry fs.DirEntry, original string) bool {
	got, err := entry.Info()
	if err != nil {
		return false
	}
	want, err := os.Lstat(original)
	if err != nil || got.Mode() != want.Mode() {
		return false
	}
	return got.IsDir() || (got.Size() == want.Size() && got.ModTime().Equal(want.ModTime()))
}
