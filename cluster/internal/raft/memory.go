package raft

import (
	"errors"
	"fmt"
	_ "unsafe" // for go:linkname
)

// By default, the library keeps more entries in memory than a small container can hold. With values of 1 MB, the
// entries take hundreds of megabytes. The only supported way to lower the library's memory limits is a file in the
// working directory. So this file uses go:linkname to change the library's internal variables instead. If a later
// version of the library renames those variables, the program still compiles, but the variables declared here are zero.

// collectApplied is the number of ticks after which the library frees applied entries.
//
//go:linkname collectApplied github.com/lni/dragonboat/v4/internal/raft.inMemGcTimeout
var collectApplied uint64

// readAhead is the number of batches of entries that the library may read and queue before it applies the first batch.
//
//go:linkname readAhead github.com/lni/dragonboat/v4/internal/rsm.taskQueueBusyCap
var readAhead uint64

// sliceEntries is the capacity of the entry slice that the library allocates whenever it has applied all entries. With
// the default capacity, a single write makes every member allocate 40 KiB.
//
//go:linkname sliceEntries github.com/lni/dragonboat/v4/internal/raft.entrySliceSize
var sliceEntries uint64

// minSliceCapacity is the minimum unused capacity of the library's entry slice. If less capacity is left, the library
// copies the entries to a new slice.
//
//go:linkname minSliceCapacity github.com/lni/dragonboat/v4/internal/raft.minEntrySliceSize
var minSliceCapacity uint64

// errMemoryLimits is set if the library's variables do not have the default values that this package expects. The node
// then runs with the library's own limits. The only consequence is that it needs more memory.
var errMemoryLimits = errors.Join(
	setLimit("inMemGcTimeout", &collectApplied, 100, 1),
	setLimit("taskQueueBusyCap", &readAhead, 64, 8),
	setLimit("entrySliceSize", &sliceEntries, 512, 8),
	setLimit("minEntrySliceSize", &minSliceCapacity, 96, 1),
)

// setLimit changes a limit of the library. If the limit does not have the known default value, setLimit
// leaves it unchanged and returns an error.
func setLimit(name string, limit *uint64, known, value uint64) error {
	if *limit != known {
		return fmt.Errorf("%s is %d, expected %d", name, *limit, known)
	}
	*limit = value
	return nil
}
