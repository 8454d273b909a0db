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

// HasTruncatedFiles reports whether a file of the log has been truncated. Its entries are then gone, so only a snapshot
// can replace it.
func (l *Log) HasTruncatedFiles() bool {
	l.mu.RLock()
	files := slices.Clone(l.files)
	l.mu.RUnlock()
	return slices.ContainsFunc(files, (*file).truncated)
}

// EndTruncatedFile begins a new file if the newest one has been truncated. It blocks while the disk fails.
func (l *Log) EndTruncatedFile() error {
	l.writing.Lock()
	l.mu.RLock()
	files := slices.Clone(l.files)
	l.mu.RUnlock()
	truncated := len(files) > 0 && files[len(files)-1].truncated()
	l.ended = l.ended || truncated
	l.writing.Unlock()

	if !truncated {
		return nil
	}
	return l.save(record{})
}

// truncated reports whether f has been truncated. It returns false if it cannot tell, for example because f is closed.
func (f *file) truncated() bool {
	if size, err := f.Size(); err == nil && size < f.size {
		return true
	}
	// Later records may have extended the file to its full size again, but its first record is then zero.
	var first [sector]byte
	_, err := f.ReadAt(first[:], 0)
	return err == nil && first == [sector]byte{}
}
