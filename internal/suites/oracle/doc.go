// Package oracle compares the proxy with an implementation of the same functions in SQL. It runs every statement in
// testdata/sql/oracle, and many random statements, on two databases: through the proxy on a database without these
// functions, and directly on a database that has them in SQL, over an ordinary table. The client must receive the same
// messages. The package contains only tests. They use the proxy like a PostgreSQL server, and do not depend on how it
// classifies or rewrites statements.
package oracle
