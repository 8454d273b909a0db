// Package upgrade tests that a group keeps working while its nodes run different versions. The files in testdata list
// the earlier commits that the tests build. It contains only tests.
package upgrade
