// Package compat tests whether PostgreSQL's own programs, and drivers for many languages, work through the proxy. It
// contains only tests, and small client programs in testdata. They use the proxy like a PostgreSQL server.
package compat
