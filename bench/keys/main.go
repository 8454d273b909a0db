// Command keys measures statements whose keys only PostgreSQL can compute, at three sizes of the table. It runs them
// through raftproxy, and directly on a PostgreSQL table with a primary key. All measurements take turns, so that they
// suffer equally from other load.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"log"
	"maps"
	"os"
	"slices"
	"text/tabwriter"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/testing/computed"
)

var (
	program = flag.String("raftproxy", "bin/raftproxy", "the binary to measure")
	rounds  = flag.Int("rounds", 200, "how often each statement runs")
	before  = flag.String("before", "", "SQL to run in each session first, such as CREATE EXTENSION IF NOT EXISTS hstore")
)

// functions implements raftable() on a table, in a database of its own.
//
//nolint:lll // raw string
const functions = `CREATE TABLE kv (key varchar(64) PRIMARY KEY, value text); CREATE INDEX ON kv (key varchar_pattern_ops);
CREATE FUNCTION raftable(varchar) RETURNS text LANGUAGE plpgsql STABLE AS 'BEGIN RETURN (SELECT value FROM kv WHERE key = $1 COLLATE "default"); END';
CREATE FUNCTION raftable() RETURNS TABLE (key varchar, value text) LANGUAGE sql STABLE AS 'SELECT * FROM kv'`

func main() {
	flag.Parse()
	log.SetFlags(0)
	if err := run(context.Background()); err != nil {
		log.Fatal("keys: ", err)
	}
}

func run(ctx context.Context) (err error) {
	var proxied, direct []*pgx.Conn
	for _, size := range []int{100, 10_000, 100_000} {
		g, failed := group.Start(ctx, group.Options{Binary: *program, Nodes: 1})
		if failed != nil {
			return failed
		}
		defer func() { err = errors.Join(err, g.Close()) }()
		n, keys := g.Nodes()[0], computed.Keys(size-90)
		one, failed := connect(ctx, n.URL(), "CREATE DATABASE plain",
			"SELECT raftable(k, v) FROM unnest($1::text[], $2::text[]) t (k, v)", keys)
		if failed != nil {
			return failed
		}
		defer func() { _ = one.Close(ctx) }()
		other, failed := connect(ctx, n.Postgres.URL()+"&dbname=plain", functions,
			"INSERT INTO kv SELECT * FROM unnest($1::text[], $2::text[])", keys)
		if failed != nil {
			return failed
		}
		proxied, direct = append(proxied, one), append(direct, other)
	}
	t := tabwriter.NewWriter(os.Stdout, 0, 0, 2, ' ', 0)
	_, _ = fmt.Fprintln(t, "MEDIAN IN MS\t100 KEYS\t10,000\t100,000\tRATIO\tTABLE: 100\t10,000\t100,000")
	for _, s := range computed.Statements {
		ms, err := measure(ctx, s, slices.Concat(proxied, direct))
		if err != nil {
			return fmt.Errorf("%s: %w", s.Name, err)
		}
		_, _ = fmt.Fprintf(t, "%s\t%.2f\t%.2f\t%.2f\t%.1f\t%.2f\t%.2f\t%.2f\n",
			s.Name, ms[0], ms[1], ms[2], ms[2]/ms[0], ms[3], ms[4], ms[5])
	}
	return t.Flush()
}

// connect opens a session, runs setup, and stores the keys with the statement insert.
func connect(ctx context.Context, url, setup, insert string, keys map[string]string) (*pgx.Conn, error) {
	conn, err := pgx.Connect(ctx, url)
	if err != nil {
		return nil, err
	}
	names, values := slices.Sorted(maps.Keys(keys)), []string{}
	for _, name := range names {
		values = append(values, keys[name])
	}
	for _, sql := range []string{setup, computed.Setup, insert, "ANALYZE", computed.Session, *before} {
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

// measure returns the median time of a statement in each session, in milliseconds.
func measure(ctx context.Context, s computed.Statement, conns []*pgx.Conn) (medians []float64, err error) {
	times, count := make([][]time.Duration, len(conns)), *rounds
	if s.Grows {
		count = min(count, 5)
	}
	for range count {
		for i, conn := range conns {
			began := time.Now()
			if err := conn.PgConn().ExecParams(ctx, s.SQL, s.Params(), nil, nil, nil).Read().Err; err != nil {
				return nil, err
			}
			times[i] = append(times[i], time.Since(began))
		}
	}
	for _, all := range times {
		slices.Sort(all)
		medians = append(medians, all[len(all)/2].Seconds()*1000)
	}
	return medians, nil
}
