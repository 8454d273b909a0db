package proxy

import (
	"bytes"
	"context"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/sqlstate"
	"github.com/raftproxy/raftproxy/internal/testing/wiretest"
)

// consistencyRig is a proxy whose table has no quorum, so that only local reads succeed. The role "strict" and the
// database "strict" make reads linearizable by default.
type consistencyRig struct {
	addr string
	// questions counts the proxy's queries for the settings or for table-role.
	questions atomic.Int32
}

func newConsistencyRig(t *testing.T, tableRole string) *consistencyRig {
	pg := pgtest.New(t, pgtest.Options{})
	admin := dialWire(t, pg.Addr())
	for _, sql := range []string{
		"CREATE ROLE flags",
		"CREATE ROLE strict LOGIN IN ROLE flags",
		"ALTER ROLE strict SET raftable.consistency = linearizable",
		"CREATE DATABASE strict",
		"ALTER DATABASE strict SET raftable.consistency = linearizable",
	} {
		admin.succeed(query(sql))
	}

	rig := &consistencyRig{}
	counter := &relay{onRequest: func(_ *relayStream, msg []byte) []byte {
		if bytes.Contains(msg, []byte("current_setting('raftable.")) || bytes.Contains(msg, []byte("pg_has_role")) {
			rig.questions.Add(1)
		}
		return msg
	}}
	counter.start(t, listenLoopback(t), pg.Addr())

	table := wiretest.NewTable()
	table.Fill(map[string]string{"k": "old"}, func(context.Context) error {
		return &sqlstate.Error{State: sqlstate.ObjectNotInPrerequisiteState, Message: "no quorum"}
	})
	_, rig.addr = startProxy(t, Config{Upstream: counter.addr(), Table: table, TableRole: tableRole})
	return rig
}

// untimedReads are statements whose consistency depends on the setting. They cover the fast path and rewritten
// statements.
var untimedReads = []string{
	"SELECT raftable('k')",
	"SELECT * FROM raftable()",
	"SELECT upper(raftable('k'))",
	"SELECT raftable(k) FROM (VALUES ('k')) AS v (k)",
	"SELECT value FROM raftable() WHERE key = 'k'",
	"DECLARE c CURSOR WITH HOLD FOR SELECT raftable('k')",
	"COPY (SELECT raftable('k')) TO STDOUT",
}

// wantLinearizable runs a read, and checks whether it has failed for lack of a quorum.
func wantLinearizable(w *wireConn, messages []byte, want bool) {
	w.t.Helper()
	said := strings.Join(w.request(messages), "\n")
	failed := strings.Contains(said, "E S=")
	if failed != want || strings.Contains(said, "no quorum") != want {
		w.t.Errorf("%q returns\n%s\nwant a linearizable read: %t", messages, said, want)
	}
}

// TestDefaultConsistency checks that a role's or a database's default applies to a session's first read, and that one
// query per session is enough for that, with or without table-role.
func TestDefaultConsistency(t *testing.T) {
	t.Parallel()
	for _, tableRole := range []string{"", "flags"} {
		rig := newConsistencyRig(t, tableRole)
		for _, login := range [][]string{nil, {"user", "strict", "database", "postgres"}, {"database", "strict"}} {
			for protocol, encode := range bothProtocols {
				for _, read := range untimedReads {
					w := dialWire(t, rig.addr, login...)
					rig.questions.Store(0)
					wantLinearizable(w, encode(read).messages, login != nil)

					for _, before := range []string{"CLOSE ALL; BEGIN", "ROLLBACK; CLOSE ALL; RESET ALL", "DISCARD ALL"} {
						w.succeed(query(before))
						wantLinearizable(w, encode(read).messages, login != nil)
					}
					if got := rig.questions.Load(); got != 1 {
						t.Errorf("table-role %q, login %q, %s protocol, %s: %d queries, want 1",
							tableRole, login, protocol, read, got)
					}
					w.send(rawMessage('X', ""))
				}
			}
		}
	}
}

// TestOnlyUntimedReadsAsk checks that writes, reads with a timeout and other SQL do not query the settings.
func TestOnlyUntimedReadsAsk(t *testing.T) {
	t.Parallel()
	rig := newConsistencyRig(t, "")
	w := dialWire(t, rig.addr, "database", "strict")
	for _, encode := range bothProtocols {
		for _, sql := range []string{
			"SELECT 1",
			"SELECT raftable('k', 'v')",
			"SELECT raftable(k, 'v') FROM (VALUES ('k')) AS v (k)",
			"SELECT raftable_add('n', 1)",
			"SELECT raftable('k', timeout_ms => 5000)",
			"SELECT upper(raftable('k', timeout_ms => 5000))",
		} {
			w.request(encode(sql).messages)
			if got := rig.questions.Swap(0); got != 0 {
				t.Errorf("%s: %d queries, want none", sql, got)
			}
		}
	}
}

// TestSettingNameAsParameter checks that set_config($1, $2, $3) applies both before and after a session's first read,
// and only for as long as in PostgreSQL.
func TestSettingNameAsParameter(t *testing.T) {
	t.Parallel()
	rig := newConsistencyRig(t, "")
	setConfig := func(value, local string) []byte {
		return encodeLines(t, `parse "" "SELECT set_config($1, $2, $3)"`,
			`bind "" "" Raftable.Consistency `+value+" "+local, `execute ""`, "sync")
	}
	read := query(untimedReads[0])

	for _, readsFirst := range []bool{false, true} {
		w := dialWire(t, rig.addr)
		if readsFirst {
			wantLinearizable(w, read, false)
		}
		w.succeed(setConfig("linearizable", "false"))
		wantLinearizable(w, read, true)
		w.succeed(query("DISCARD ALL"))
		wantLinearizable(w, read, false)

		w = dialWire(t, rig.addr, "database", "strict")
		if readsFirst {
			wantLinearizable(w, read, true)
		}
		w.succeed(query("BEGIN"))
		w.succeed(setConfig("local", "true"))
		wantLinearizable(w, read, false)
		w.succeed(query("COMMIT"))
		wantLinearizable(w, read, true)
	}
}

// TestFunctionBeforeFirstRead checks that a value that a function has set before the first read does not replace the
// default for the rest of the session.
func TestFunctionBeforeFirstRead(t *testing.T) {
	t.Parallel()
	rig := newConsistencyRig(t, "")
	dialWire(t, rig.addr, "database", "strict").succeed(query("CREATE FUNCTION relax(is_local bool) RETURNS text " +
		"LANGUAGE sql AS $$ SELECT set_config('raftable.consistency', 'local', is_local) $$"))
	read := query(untimedReads[0])

	for begin, end := range map[string]string{
		"BEGIN; SELECT relax(true)": "COMMIT",
		"SELECT relax(false)":       "DISCARD ALL",
	} {
		w := dialWire(t, rig.addr, "database", "strict")
		w.succeed(query(begin))
		wantLinearizable(w, read, false)
		w.succeed(query(end))
		wantLinearizable(w, read, true)
	}
}
