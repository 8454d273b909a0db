// Package docs tests that the README, the docs and the files in deploy are right. It runs their commands as they are
// written, on real groups and on simulated machines. It contains only tests.
package docs
