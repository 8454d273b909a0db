package main

import (
	"context"
	"flag"
	"fmt"
	"maps"
	"slices"

	"github.com/jackc/pgx/v5"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/testing/computed"
)

var before string

func keyFlags(flags *flag.FlagSet) {
	flags.StringVar(&before, "before", "",
		"SQL to run in each session first, such as CREATE EXTENSION IF NOT EXISTS hstore")
}

// functions implements raftable() on a table, in a database of its own.
//
//nolint:lll // raw string
const functions = `CREATE TABLE kv (key varchar(64) PRIMARY KEY, value text); CREATE INDEX ON kv (key varchar_pattern_ops);
CREATE FUNCTION raftable(varchar) RETURNS text LANGUAGE plpgsql STABLE AS 'BEGIN RETURN (SELECT value FROM kv WHERE key = $1 COLLATE "default"); END';
CREATE FUNCTION raftable() RETURNS TABLE (key varchar, value text) LANGUAGE sql STABLE AS 'SELECT * FROM kv'`

// computedKeys measures statements whose keys only PostgreSQL can compute, at three sizes of the table. It runs them
// through raftproxy, and directly on a PostgreSQL table with a primary key.
func computedKeys(ctx context.Context, t *trial) error {
	var proxied, direct []*pgx.Conn
	for _, size := range []int{100, 10_000, 100_000} {
		g, err := t.start(ctx, group.Options{Nodes: 1})
		if err != nil {
			return err
		}
		n := g.Nodes()[0]
		keys := computed.Keys(size - 90)
		one, err := connect(ctx, n.URL(), "CREATE DATABASE plain",
			"SELECT raftable(k, v) FROM unnest($1::text[], $2::text[]) t (k, v)", keys)
		if err != nil {
			return err
		}
		defer func() { _ = one.Close(ctx) }()

		other, err := connect(ctx, n.Postgres.URL()+"&dbname=plain", functions,
			"INSERT INTO kv SELECT * FROM unnest($1::text[], $2::text[])", keys)
		if err != nil {
			return err
		}
		defer func() { _ = other.Close(ctx) }()
		proxied = append(proxied, one)
		direct = append(direct, other)
	}

	conns := slices.Concat(proxied, direct)
	t.row("MEDIAN IN MS\t100 KEYS\t10,000\t100,000\tRATIO\tTABLE: 100\t10,000\t100,000")
	for _, s := range computed.Statements {
		rounds := t.rounds
		if s.Grows {
			rounds = min(rounds, 5)
		}
		ms, err := takeTurns(rounds, len(conns), func(i int) error {
			return conns[i].PgConn().ExecParams(ctx, s.SQL, s.Params(), nil, nil, nil).Read().Err
		})
		if err != nil {
			return fmt.Errorf("%s: %w", s.Name, err)
		}
		t.row("%s\t%.2f\t%.2f\t%.2f\t%.1f\t%.2f\t%.2f\t%.2f", s.Name, ms[0], ms[1], ms[2], ms[2]/ms[0], ms[3], ms[4], ms[5])
	}
	return nil
}

// connect opens a session, runs setup, and stores the keys with the statement insert.
func connect(ctx context.Context, url, setup, insert string, keys map[string]string) (*pgx.Conn, error) {
	conn, err := pgx.Connect(ctx, url)
	if err != nil {
		return nil, err
	}

	names := slices.Sorted(maps.Keys(keys))
	values := []string{}
	for _, name := range names {
		values = append(values, keys[name])
	}

	for _, sql := range []string{setup, computed.Setup, insert, "ANALYZE", computed.Session, before} {
		var args []any
		if sql == insert {
			args = []any{names, values}
		}
		if _, err := conn.Exec(ctx, sql, args...); err != nil {
			return nil, err
		}
	}
	return conn, nil
}
