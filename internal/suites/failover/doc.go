// Package failover tests that real nodes lead their clients to the primary when PostgreSQL servers fail or are
// promoted. It contains only tests.
package failover
