package raftlog

import (
	"io"
	"slices"
)

// The files of an open log may be deleted or replaced. Reads, writes and syncs then still succeed, so only the next
// start would notice the loss. But the content remains available as long as the log keeps the files open.

// HasLostFiles reports whether a file of the log has been deleted or replaced.
func (l *Log) HasLostFiles() bool { return len(l.lostFiles()) > 0 }

// lostFiles returns the files that have been deleted or replaced, oldest first.
func (l *Log) lostFiles() []*file {
	l.mu.RLock()
	files := slices.Clone(l.files)
	l.mu.RUnlock()
	return slices.DeleteFunc(files, func(f *file) bool {
		return !l.disk.Lost(nameOf(f.number), f.File) || !l.uses(f) // the log itself may have just removed the file
	})
}

func (l *Log) uses(f *file) bool {
	l.mu.RLock()
	defer l.mu.RUnlock()
	return slices.Contains(l.files, f)
}

// RestoreFiles writes the deleted or replaced files again. The directory must exist. Saves wait while a file is copied.
//
// It begins with the newest file. After a crash halfway through, Open then finds that entries are missing. The older
// files alone would look like a complete log.
func (l *Log) RestoreFiles() error {
	for _, f := range slices.Backward(l.lostFiles()) {
		if err := l.restore(f); err != nil && l.uses(f) {
			return err
		}
	}
	return nil
}

// restore stores a copy of a lost file under the file's name, and continues with the copy.
func (l *Log) restore(lost *file) error {
	l.writing.Lock()
	defer l.writing.Unlock()

	l.discardSpare() // the copy needs its name
	f, err := l.disk.Create(nextName)
	if err != nil {
		return err
	}
	err = copyFile(f, lost)
	if err == nil {
		err = l.disk.Rename(nextName, nameOf(lost.number))
	}
	if err != nil {
		discard(l.disk, f)
		return err
	}

	l.mu.Lock()
	i := slices.Index(l.files, lost)
	if i >= 0 {
		l.files[i] = &file{File: f, number: lost.number, size: lost.size}
	}
	l.mu.Unlock()

	if i < 0 { // RemoveEntriesTo has removed the file meanwhile
		_ = f.Close()
		return l.disk.Remove(nameOf(lost.number))
	}
	_ = lost.Close()
	return nil
}

// copyFile copies the content of a file, and syncs the copy.
func copyFile(to File, from *file) error {
	buffer := make([]byte, firstFileSize)
	if _, err := io.CopyBuffer(io.NewOffsetWriter(to, 0), io.NewSectionReader(from, 0, from.size), buffer); err != nil {
		return err
	}
	return to.Sync()
}
