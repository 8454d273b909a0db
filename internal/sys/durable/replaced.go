package durable

import (
	"errors"
	"io/fs"
	"os"
)

// Replaced reports whether an open file has been deleted or replaced, so that name no longer leads to it. open is the
// result of the file's Stat method. Replaced returns false if it cannot tell, for example after an I/O error.
func Replaced(name string, open fs.FileInfo) bool {
	named, err := os.Stat(name)
	if err != nil {
		return errors.Is(err, fs.ErrNotExist)
	}
	return !os.SameFile(named, open)
}
