// This program checks pgx 4. It connects with PGHOST and the related variables, and fails at the first wrong result.
// With the argument "table", it also calls raftable().
package main

import (
	"context"
	"errors"
	"log"
	"os"
	"slices"
	"strings"

	"github.com/jackc/pgconn"
	"github.com/jackc/pgx/v4"
)

var ctx = context.Background()

func main() {
	for _, simple := range []bool{false, true} {
		config := must(pgx.ParseConfig(""))
		config.PreferSimpleProtocol = simple
		db := must(pgx.ConnectConfig(ctx, config))
		must(db.Exec(ctx, "CREATE TEMP TABLE copied (v text); LISTEN old_pgx"))

		for size := 1; size < 1_000_000; size += size/2 + 1 {
			value := strings.Repeat("x", size)
			copyAndRead(db, value)
			notify(db, value[:size%7000])
			failQuery(db, value)
			if slices.Contains(os.Args, "table") {
				setAndGet(db, value)
			}
		}
		check(db.Close(ctx))
	}
}

func copyAndRead(db *pgx.Conn, value string) {
	const count = 5
	source := pgx.CopyFromRows(slices.Repeat([][]any{{value}}, count))
	must(db.CopyFrom(ctx, pgx.Identifier{"copied"}, []string{"v"}, source))

	rows := must(db.Query(ctx, "DELETE FROM copied RETURNING v"))
	read := 0
	for ; rows.Next(); read++ {
		same("a row", text(rows), value)
	}
	check(rows.Err())
	same("the number of rows", read, count)
}

func notify(db *pgx.Conn, payload string) {
	must(db.Exec(ctx, "SELECT pg_notify('old_pgx', $1)", payload))
	same("a notification", must(db.WaitForNotification(ctx)).Payload, payload)
}

// failQuery causes an error whose message quotes the value.
func failQuery(db *pgx.Conn, value string) {
	_, err := db.Exec(ctx, "SELECT $1::text::int", value)
	var pgErr *pgconn.PgError
	if !errors.As(err, &pgErr) || pgErr.Code != "22P02" {
		log.Fatalf("got the error %.200v, want 22P02", err)
	}
}

// setAndGet sets and reads a key in one batch under a lock, and then reads it outside the transaction.
func setAndGet(db *pgx.Conn, value string) {
	tx := must(db.Begin(ctx))
	must(tx.Exec(ctx, "SELECT raftable_lock($1)", "pgx"))

	var batch pgx.Batch
	batch.Queue("SELECT raftable($1, $2)", "pgx", value)
	batch.Queue("SELECT raftable($1) || '!'", "pgx")
	results := tx.SendBatch(ctx, &batch)
	must(results.Exec())
	same("a get in a batch", text(results.QueryRow()), value+"!")
	check(results.Close())
	check(tx.Commit(ctx))

	same("a get", text(db.QueryRow(ctx, "SELECT raftable($1)", "pgx")), value)
}

func text(row pgx.Row) (value string) {
	check(row.Scan(&value))
	return value
}

func same[T comparable](name string, got, want T) {
	if got != want {
		log.Fatalf("%s: got %v, want %v", name, got, want)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func check(err error) {
	if err != nil {
		log.Panic(err)
	}
}
