// Package faults tests that a group of real processes keeps its acknowledged writes and reports its problems when nodes
// are killed or cut off, and when disks, memory or file descriptors run out. It contains only tests.
package faults
