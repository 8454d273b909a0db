// Package extension tests the functions inside PostgreSQL: the extension, which the tests install in a copy of the
// server, and the companion script for servers that do not allow extensions. For each of them, psql runs an SQL script
// from testdata, and must print the expected output, which is in the file next to the script. Random
// programs and a stress test check that the extension does not harm its server.
//
// # Random programs
//
// A bug in the extension usually appears only with a combination of conditions: the order in which libraries load, a
// caught error, the table's size, the kind of function. So TestPrograms generates nested functions, procedures,
// triggers, cursors and parallel queries with planted errors. It runs each program in a new session, directly or
// through the node, as a superuser, a member of table-role or an outsider. Some programs are also canceled at random
// moments. These rules must hold:
//
//   - No backend dies, and each error is planted or documented.
//   - The keys of raftable_on_commit equal the committed rows, and a counter equals its calls.
//   - A statement sees one revision, and the next statement sees a write.
//   - A held lock is watched. The client's own call of raftable_lock is refused outside a transaction block.
//   - table-role admits exactly its members.
//   - An idle session keeps no lock, and no extra mapping or socket.
//
// A failure prints the program without the statements that it does not need, and the flags that repeat it.
// TestCompanionPrograms runs such programs against companion-sql.
//
// With -extension.valgrind, the server runs under valgrind, and a report that names the extension fails the test.
// PostgreSQL's packages do not tell valgrind about their memory contexts, so it sees errors in memory from palloc only
// after the whole block has been freed.
package extension
