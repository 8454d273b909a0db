// Command patroni tests and measures three machines that each run PostgreSQL, Patroni and raftproxy, which is also
// Patroni's configuration store.
//
//   - "patroni faults" tests the whole product. Clients run all recipes of the manual, while random faults mix with an
//     operator's commands. It checks the clients' results, and that a fault explains each error and each pause.
//   - "patroni scenarios" runs scenarios from a DBA's work, and checks which server gets the clients.
//   - "patroni failovers" measures the time from the end of the primary until clients can write again, next to the same
//     machines with etcd and HAProxy.
//   - "patroni requests" measures the pauses and the failed requests of a Django and an Express application during
//     restarts and failovers.
//   - "patroni stalls" counts the lost rows and the time without writes when Patroni or the primary's machine stalls,
//     also next to etcd and HAProxy.
//
// The machines are network namespaces. They need root, PostgreSQL, and Debian's package of Patroni, whose programs
// run the sources that the flag -patroni names.
//
// The random faults also need PgBouncer, and some scenarios need etcd. The applications need Node, and the tools that
// internal/tools/stores.sh downloads.
//
// Patroni relies on a watchdog to reset a machine on which it is suspended or was killed. Without one, PostgreSQL would
// accept writes there after another server has been promoted. So the program imitates the watchdog device: if Patroni
// does not write to it in time, all processes of the machine are killed, and started again later.
//
// # The whole product
//
// TestWholeProduct starts three simulated machines, each with PostgreSQL, Patroni in synchronous_mode_strict, raftproxy
// and PgBouncer. Their settings come from the code blocks in docs/install.md and docs/pgbouncer.md. Where a setting
// differs from the manual, settings.go explains why.
//
// Clients run all recipes at once, along with ordinary SQL in six encodings. Simulated visitors log in, log out and
// increment counters in a Django application and an Express application. The stores of both applications are configured
// with the addresses of all nodes. The nodes start with a build of the commit that is named in
// internal/suites/upgrade/testdata/release, and are upgraded one by one. Then the test adds 200,000 idle counters to
// the table, as well as a cache that gets enough writes to cause evictions. The cache's size is 6 MiB, or 32 MiB in
// runs of ten minutes or more.
//
// In each round, the test runs an operator's command, injects one or two faults, or does both. The commands are
// switchovers, leadership transfers, restarts, backups and membership changes. The faults kill or suspend processes,
// cut the power, or drop packets. After each round, the cluster must recover, and these rules must hold on each node:
//
//   - No two servers accept writes at the same time.
//   - Every acknowledged row and key exists, with its exact bytes.
//   - If a key that was set with raftable_on_commit exists, so does the row that the same transaction wrote. The row
//     may exist without the key only if the client got an error or a warning.
//   - A lock or lease has one holder at a time, even across databases, and its fencing tokens increase.
//   - Each counter is at least the sum of the acknowledged additions, and at most the sum of the attempted ones. This
//     rule also covers the counters of Django's incr and of express-rate-limit.
//   - In both applications, no acknowledged web login is lost, no logout is undone, and requests succeed again after
//     the round.
//   - A local reader never sees a version of the table that is older than one it has already seen, even after a power
//     failure has cleared the shared memory.
//   - Watchers receive each change once, unless they are told that they have missed some.
//   - Each of these symptoms must be explained by an injected fault: a session that ends, a timeout, a warning at
//     commit, or a write stall of more than 10 seconds. For example, the loss of one node explains timeouts on the
//     other machines, but does not explain any other symptom on those machines.
//
// excuses.go defines which fault explains which symptom, and sets the time limits for operators' commands and for the
// recovery after a round. If the computer that runs the test stalls, or its disk does, the stall counts as a fault, and
// the test runs longer to make up for it. A lack of CPU time does not count as a fault, so run the test on an idle
// machine.
//
// On every change, CI runs the test for at least two minutes, and continues until a failover has discarded at least one
// commit that was waiting for a standby. The test uses Patroni from Debian 13, which "make setup" unpacks, because
// Debian 12's version can lose rows; see docs/install.md. A seed fixes the faults and commands, but not their timing.
//
// # Scenarios
//
// Each scenario has its own three machines, with the manual's settings and a client on each. Patroni's store is
// raftproxy, unless the scenario's options set etcd. The scenarios variable lists all scenarios, and the comment on
// each function describes the situation and the expected result. There, a server is "closed" when the nodes route no
// clients to it.
//
// A scenario fails if the expected result does not occur, or if an acknowledged row is lost. The exception is a primary
// that is cut off from its asynchronous standbys, which may lose rows.
//
// Run the command as root, after "make build". The -scenarios flag selects scenarios with a regular expression. A
// scenario takes two to three minutes, and -parallel sets how many run at once. For each scenario, the output has the
// longest time without a write and the number of lost rows. The second command below compares raftproxy with etcd and
// HAProxy during stalls:
//
//	go run ./internal/suites/patroni scenarios
//	go run ./internal/suites/patroni -rounds 3 stalls
//
// # Requests during restarts and failovers
//
// This command measures the longest pause and the failed requests of the Django and the Express application. It also
// needs root and "make build":
//
//	go run ./internal/suites/patroni -rounds 3 requests
//
// The machines have the manual's settings and Patroni's default timing, and the stores have their default timeout. Each
// application runs twice: one process first connects to the node on the primary's machine, and the other to the next
// node.
//
// The events are the loss of the primary's machine, a restart of each node in turn, a restart of PostgreSQL, a
// switchover, a primary without a free connection, and a changed password of the raftproxy role. During the last two,
// new readers also connect to the standbys. The -only flag selects events with a regular expression. A round takes
// about four minutes. The command fails if a web login is lost, a logout is undone, or a counter is wrong.
package main
