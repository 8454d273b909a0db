// Package docs tests that the README, the docs and the files in deploy are right. It runs their commands as they are
// written, on real groups and on simulated machines. It contains only tests.
//
// The machines of the installation use Debian's and the manual's settings of PostgreSQL. The other tests use pgtest,
// whose servers save memory and disk writes, for example with fsync and synchronous_commit off. That only shows if a
// server crashes or fails over, which none of these tests causes.
package docs
