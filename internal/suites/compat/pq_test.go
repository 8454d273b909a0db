package compat

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/lib/pq"
)

func (w *world) testPq(t *testing.T) {
	for name, option := range map[string]string{
		"named and unnamed": "", "binary parameters": " binary_parameters=yes",
	} {
		t.Run(name, func(t *testing.T) {
			w.clear(t)
			db, err := sql.Open("postgres", w.dsn()+option)
			if err != nil {
				t.Fatal(err)
			}
			defer db.Close()
			db.SetMaxOpenConns(1) // all statements must use the same session

			pqSizes(t, db)
			pqValues(t, db)
			pqTransaction(t, db)
			pqErrors(t, db)
			pqElsewhere(t, db)
			pqCopy(t, db)
			w.pqCancel(t, db)
		})
	}
	w.pqNotify(t)
	w.pqListen(t)
}

func pqSizes(t *testing.T, db *sql.DB) {
	checkSizes(t, func(size int) (values []string, err error) {
		rows, err := db.Query(sizesQuery, size)
		if err != nil {
			return nil, err
		}
		defer rows.Close()
		for rows.Next() {
			var value string
			if err := rows.Scan(&value); err != nil {
				return nil, err
			}
			values = append(values, value)
		}
		return values, rows.Err()
	})
}

func pqExec(t *testing.T, db interface {
	Exec(query string, args ...any) (sql.Result, error)
}, query string, args ...any) {
	t.Helper()
	if _, err := db.Exec(query, args...); err != nil {
		t.Fatalf("%s failed: %v", query, err)
	}
}

func pqOne(t *testing.T, db *sql.DB, query string, args ...any) sql.NullString {
	t.Helper()
	var v sql.NullString
	if err := db.QueryRow(query, args...).Scan(&v); err != nil {
		t.Fatalf("%s failed: %v", query, err)
	}
	return v
}

func pqFails(t *testing.T, code string, err error) {
	t.Helper()
	var e *pq.Error
	if !errors.As(err, &e) || string(e.Code) != code {
		t.Fatalf("got %v, want %s", err, code)
	}
}

func pqValues(t *testing.T, db *sql.DB) {
	pqExec(t, db, "SELECT raftable($1, CAST($2 AS text))", "number", 500)
	for _, limit := range []any{30000, nil} {
		same(t, pqOne(t, db, "SELECT raftable($1, timeout_ms => $2)", "number", limit).String, "500")
	}
	pqExec(t, db, "SELECT raftable($1, $2)", "number", nil)

	set, err := db.Prepare("SELECT raftable($1, $2)")
	if err != nil {
		t.Fatal(err)
	}
	defer set.Close()
	get, err := db.Prepare("SELECT raftable($1)")
	if err != nil {
		t.Fatal(err)
	}
	defer get.Close()

	for key, value := range everyRows() {
		if _, err := set.Exec(key, value); err != nil {
			t.Fatal(err)
		}
		var got string
		if err := get.QueryRow(key).Scan(&got); err != nil || got != value {
			t.Fatalf("prepared get of %q: got %q, %v; want %q", key, got, err, value)
		}
		same(t, pqOne(t, db, "SELECT raftable($1)", key).String, value)
		same(t, pqOne(t, db, "SELECT $1::text || 'x'", value).String, value+"x")
	}

	pqExec(t, db, "SELECT raftable($1, $2)", "gone", "here")
	pqExec(t, db, "SELECT raftable($1, $2)", "gone", nil)
	same(t, pqOne(t, db, "SELECT raftable($1)", "gone").Valid, false)
	pqExec(t, db, "SELECT raftable('simple', 'of two'); SELECT raftable('simple', $$it's \\o/$$)")
	same(t, pqOne(t, db, "SELECT raftable('simple')").String, `it's \o/`)

	rows, err := db.Query("SELECT key, value FROM raftable()")
	if err != nil {
		t.Fatal(err)
	}
	defer rows.Close()
	want := everyRows()
	for rows.Next() {
		var key, value string
		if err := rows.Scan(&key, &value); err != nil || want[key] != value {
			t.Errorf("listed value of %q: got %q, %v; want %q", key, value, err, want[key])
		}
		delete(want, key)
	}
	if rows.Err() != nil || len(want) > 0 {
		t.Errorf("%v; not listed: %q", rows.Err(), want)
	}
}

func pqTransaction(t *testing.T, db *sql.DB) {
	pqExec(t, db, "DROP TABLE IF EXISTS compat_pq")
	pqExec(t, db, "CREATE TABLE compat_pq (id int PRIMARY KEY, note text)")
	tx, err := db.Begin()
	if err != nil {
		t.Fatal(err)
	}
	pqExec(t, tx, "INSERT INTO compat_pq VALUES ($1, 'gone')", 1)
	pqExec(t, tx, "SELECT raftable($1, $2)", "kept", "set in a transaction")
	if err := tx.Rollback(); err != nil {
		t.Fatal(err)
	}
	same(t, pqOne(t, db, "SELECT count(*) FROM compat_pq").String, "0")
	same(t, pqOne(t, db, "SELECT raftable('kept')").String, "set in a transaction")
}

func pqErrors(t *testing.T, db *sql.DB) {
	long := strings.Repeat("x", 513)
	_, err := db.Exec("SELECT raftable($1, $2)", long, "v")
	pqFails(t, "22001", err)
	_, err = db.Exec("SELECT raftable(1)")
	pqFails(t, "42883", err)
	same(t, pqOne(t, db, "SELECT 1").String, "1")

	tx, err := db.Begin()
	if err != nil {
		t.Fatal(err)
	}
	_, err = tx.Exec("SELECT raftable($1, $2)", long, "v")
	pqFails(t, "22001", err)
	_, err = tx.Exec("SELECT 1")
	pqFails(t, "25P02", err)
	_, err = tx.Exec("SELECT raftable('kept')")
	pqFails(t, "25P02", err)
	if err := tx.Rollback(); err != nil {
		t.Fatal(err)
	}
}

// pqElsewhere checks calls inside larger statements, which the proxy cannot answer itself and passes to PostgreSQL.
func pqElsewhere(t *testing.T, db *sql.DB) {
	same(t, pqOne(t, db,
		"SELECT count(*) FROM (VALUES ('n01'), ('n02'), ('nope')) AS t(k) WHERE raftable(k) IS NOT NULL").String, "2")
	same(t, pqOne(t, db, "SELECT r.value FROM raftable() AS r JOIN (VALUES ('n03')) AS t(k) ON r.key = t.k").String,
		"value 03")

	some, err := db.Prepare("SELECT raftable($1) || i FROM generate_series(1, 2) AS i WHERE raftable($2) = $3")
	if err != nil {
		t.Fatal(err)
	}
	defer some.Close()
	for i := range 10 {
		var got string
		err := some.QueryRow(fmt.Sprintf("n%02d", i), "simple", `it's \o/`).Scan(&got)
		if err != nil || got != fmt.Sprintf("value %02d1", i) {
			t.Fatalf("calls in a query with FROM: got %q, %v; want \"value %02d1\"", got, err, i)
		}
		pqExec(t, db, "SELECT k, raftable(k, upper($1)) FROM (VALUES ('row 1'), ('row 2')) AS t(k) ORDER BY k", "set")
	}

	pqExec(t, db, "SELECT 1; SELECT raftable('row 1'), 2; SELECT raftable('row 2', 'SET')")
	same(t, pqOne(t, db, "SELECT raftable('row 1') || raftable('row 2')").String, "SETSET")
	_, err = db.Exec("SELECT 1 WHERE raftable('row 1', 'x') IS NULL")
	pqFails(t, "0A000", err)
}

func pqCopy(t *testing.T, db *sql.DB) {
	tx, err := db.Begin()
	if err != nil {
		t.Fatal(err)
	}
	copyIn, err := tx.Prepare("COPY compat_pq (id, note) FROM STDIN")
	if err != nil {
		t.Fatal(err)
	}

	for i := range 100 {
		if _, err := copyIn.Exec(i, "raftable('k')"); err != nil {
			t.Fatal(err)
		}
	}
	if err := errors.Join(copyIn.Close(), tx.Commit()); err != nil {
		t.Fatal(err)
	}

	same(t, pqOne(t, db, "SELECT count(*) FROM compat_pq").String, "100")
	same(t, pqOne(t, db, "SELECT raftable('kept')").String, "set in a transaction")
}

// pqCancel checks that canceling a context interrupts a running statement, for which lib/pq sends a single cancel
// request.
func (w *world) pqCancel(t *testing.T, db *sql.DB) {
	other, err := sql.Open("postgres", w.dsn())
	if err != nil {
		t.Fatal(err)
	}
	defer other.Close()

	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	go func() {
		defer cancel()
		for runs := 0; runs == 0; {
			if other.QueryRow("SELECT count(*) FROM pg_stat_activity WHERE query = 'SELECT pg_sleep(601)' "+
				"AND wait_event = 'PgSleep'").Scan(&runs) != nil {
				return
			}
		}
	}()

	if _, err := db.ExecContext(ctx, "SELECT pg_sleep(601)"); err == nil {
		t.Error("pg_sleep was not canceled")
	}
	same(t, pqOne(t, db, "SELECT raftable('kept')").String, "set in a transaction")
}

func (w *world) pqNotify(t *testing.T) {
	l := pq.NewListener(w.dsn(), time.Second, time.Minute, nil)
	defer l.Close()
	if err := l.Listen("compat_pq"); err != nil {
		t.Fatal(err)
	}
	w.sql(t, "postgres", "NOTIFY compat_pq, 'другой'")
	select {
	case n := <-l.Notify:
		if n.Extra != "другой" {
			t.Errorf("notification: got %+v, want the payload of NOTIFY", n)
		}
	case <-time.After(endLimit):
		t.Error("no notification has arrived in time")
	}
}

// pqListen checks that a lib/pq listener gets a notification when a key changes, and none after Unlisten.
func (w *world) pqListen(t *testing.T) {
	db, err := sql.Open("postgres", w.dsn())
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()

	l := pq.NewListener(w.dsn(), time.Second, time.Minute, nil)
	defer l.Close()
	if err := l.Listen("raftable:heard"); err != nil {
		t.Fatal(err)
	}

	pqExec(t, db, "SELECT raftable($1, $2)", "heard", "now")
	select {
	case n := <-l.Notify:
		if n.Channel != "raftable:heard" || !strings.HasSuffix(n.Extra, `,"key":"heard","value":"now"}`) {
			t.Errorf("notification: got %+v, want the change of the key heard", n)
		}
	case <-time.After(endLimit):
		t.Error("no notification has arrived in time")
	}

	if err := l.Unlisten("raftable:heard"); err != nil {
		t.Fatal(err)
	}
	pqExec(t, db, "SELECT raftable($1, $2)", "heard", nil)
	select {
	case n := <-l.Notify:
		t.Errorf("after UNLISTEN: got %+v, want no notification", n)
	case <-time.After(100 * time.Millisecond):
	}
}
