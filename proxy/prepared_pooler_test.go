package proxy

import (
	"bytes"
	"strconv"
	"strings"
	"sync"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/raftproxy/raftproxy/internal/postgres/pgwire"
	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/testing/pgbouncer"
	"github.com/raftproxy/raftproxy/internal/testing/wiretest"
)

// startPooler starts a connection pooler that renames prepared statements of the protocol, as PgBouncer,
// PgDog and Odyssey do. SQL commands cannot find them under the client's names. Like PgBouncer, which creates
// ParseComplete itself, the pooler delays ParseComplete until the server sends another message.
func startPooler(t *testing.T, upstream string) (addr string) {
	t.Helper()
	var names sync.Map // maps each request stream to its poolerNames
	var kept sync.Map  // maps each response stream to the ParseComplete messages that it is holding back

	r := &relay{
		onRequest: func(s *relayStream, msg []byte) []byte {
			own, _ := names.LoadOrStore(s, poolerNames{"": ""})
			return own.(poolerNames).rename(msg)
		},
		onResponse: func(s *relayStream, msg []byte) []byte {
			isParseComplete := msg[0] == '1'
			if earlier, ok := kept.LoadAndDelete(s); ok {
				msg = append(earlier.([]byte), msg...)
			}
			if isParseComplete {
				kept.Store(s, msg)
				return nil
			}
			return msg
		},
	}
	r.start(t, listenLoopback(t), upstream)
	return r.addr()
}

// poolerNames maps a client's names of prepared statements to the names on the server.
type poolerNames map[string]string

// ofClient returns the number of names, without the name of the proxy's own queries. Error messages quote the new
// names, so they must not depend on those queries.
func (names poolerNames) ofClient() int {
	if _, known := names[internalName]; known {
		return len(names) - 1
	}
	return len(names)
}

// rename renames the prepared statement in a client message.
func (names poolerNames) rename(msg []byte) []byte {
	renamed := func(name []byte, anew bool) string {
		if _, known := names[string(name)]; !known || (anew && len(name) > 0) {
			names[string(name)] = "POOLER_" + strconv.Itoa(names.ofClient()) + "_" + string(name)
		}
		return names[string(name)]
	}

	first, rest, _ := bytes.Cut(msg[pgwire.HeaderSize:], []byte{0})
	switch {
	case msg[0] == 'P':
		return rawMessage('P', renamed(first, true)+"\x00"+string(rest))
	case msg[0] == 'B':
		name, more, _ := bytes.Cut(rest, []byte{0})
		return rawMessage('B', string(first)+"\x00"+renamed(name, false)+"\x00"+string(more))
	case (msg[0] == 'D' || msg[0] == 'C') && first[0] == 'S':
		return rawMessage(msg[0], "S"+renamed(first[1:], false)+"\x00")
	}
	return msg
}

// TestPoolerRenamesStatements checks that prepared statements with calls still work behind a pooler after a command
// that may have dropped them. The pooler renames them, so the server does not list them under the names that the proxy
// knows.
func TestPoolerRenamesStatements(t *testing.T) {
	t.Parallel()
	plain, behind := pgtest.New(t, pgtest.Options{}), pgtest.New(t, pgtest.Options{})
	dialWire(t, plain.Addr()).ask(oracle)
	_, addr := startProxy(t, Config{
		Upstream: startPooler(t, behind.Addr()),
		Table:    wiretest.NewTable(),
		Logger:   testLogger(t),
	})
	poolerAddr := startPooler(t, plain.Addr())

	for _, drops := range []string{"DO $$ begin end $$", "DISCARD TEMP", "DEALLOCATE ALL"} {
		t.Run(drops, func(t *testing.T) {
			s := &script{lines: strings.Split(`> query "SELECT raftable('a', 'one'), raftable('n', 'old')"
> parse "get" "SELECT raftable($1)"
> parse "both" "SELECT 1, raftable($1)"
> parse "set" "SELECT raftable('n', $1)"
> parse "set both" "SELECT raftable('n', $1), 1"
> parse "list" "SELECT raftable() AS r, raftable('a')"
> sync
> query "`+drops+`"
> bind "" "get" a
> execute ""
> sync
> bind "" "both" a
> execute ""
> sync
> bind "" "set" new
> execute ""
> sync
> query "SELECT raftable('n')"
> query "`+drops+`"
> bind "" "set both" newer
> execute ""
> sync
> query "SELECT raftable('n')"
> query "PREPARE set AS SELECT raftable('a')"
> query "`+drops+`"
> query "EXECUTE set"
> query "PREPARE both AS SELECT 'of SQL'"
> query "`+drops+`"
> bind "" "both" a
> execute ""
> sync
> query "EXECUTE both"
> describe S "get"
> sync
> bind "" "list"
> execute ""
> sync
> query "BEGIN"
> query "`+drops+`"
> bind "p" "get" a
> execute "p"
> sync
> query "ROLLBACK"
> wait`, "\n")}
			want := play(t, wireTarget{addr: poolerAddr}, nil, s)
			if diff := cmp.Diff(want, play(t, wireTarget{addr: addr}, nil, s)); diff != "" {
				t.Errorf("the proxy responds differently (-postgres +proxy):\n%s", diff)
			}
		})
	}
}

// TestSavepointAfterDeallocate pipelines DEALLOCATE ALL and SAVEPOINT through a proxy that is in front of PgBouncer.
// The transaction has a write at commit, so the proxy runs a query of its own for the SAVEPOINT. That query must work
// although all prepared statements were just dropped.
func TestSavepointAfterDeallocate(t *testing.T) {
	t.Parallel()
	pg, table := sharedPostgres(t), wiretest.NewTable()
	pooler := pgbouncer.New(t, pgbouncer.Options{
		Program: pgbouncer.Recent(), Upstream: pg.Addr(),
		Settings: []string{"pool_mode = transaction", "max_prepared_statements = 200"},
	})
	_, addr := startProxy(t, Config{Upstream: pooler, Table: table})

	w := dialWire(t, addr)
	w.succeed(asString("BEGIN", writeK).messages)
	w.succeed(asPipeline("SAVEPOINT s", "RELEASE s").messages)
	w.succeed(asPipeline("DEALLOCATE ALL", "SAVEPOINT s", "RELEASE s").messages)
	w.succeed(query("COMMIT"))
	eventually(t, "the key is set", func() bool { return len(table.Rows()) == 1 })
}

// TestPipelineBehindOldPooler sends two request groups at once through a proxy that is in front of PgBouncer 1.18. The
// proxy sends the second group in parts. If the pooler had the first part at the ReadyForQuery of the first group, it
// would release the server connection, and the client would never get the rows of that part.
func TestPipelineBehindOldPooler(t *testing.T) {
	t.Parallel()
	pg, table := sharedPostgres(t), wiretest.NewTable()
	pooler := pgbouncer.New(t, pgbouncer.Options{Upstream: pg.Addr(), Settings: []string{"pool_mode = transaction"}})
	_, addr := startProxy(t, Config{Upstream: pooler, Table: table})
	table.Put("k", "v")

	const slow = "SELECT 'slow' FROM pg_sleep(0.05)"
	for _, first := range [][]byte{query(slow), asPipeline(slow).messages} {
		for _, call := range []string{"raftable('k')", "lower(raftable('k'))", "raftable('k', 'v'), 1"} {
			w := dialWire(t, addr)
			w.succeed(join(first, asPipeline(slow, "SELECT "+call).messages))
			if said := w.request(nil); countPrefix(said, "D ") != 2 || countPrefix(said, `D "slow"`) != 1 {
				t.Errorf("%s: the second group returns %q, want the rows of both statements", call, said)
			}
			w.c.Close()
		}
	}
}
