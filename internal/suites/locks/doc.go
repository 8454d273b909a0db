// Package locks tests that locks and leases exclude other clients while clients, commands and real nodes are killed,
// suspended or restored. It contains only tests.
package locks
