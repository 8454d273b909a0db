package proxy

import (
	"crypto/md5"
	"crypto/sha256"
	_ "embed"
	"encoding/base64"
	"fmt"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/testing/wiretest"
)

//nolint:lll // raw string
const spellingSetup = `CREATE TABLE users AS SELECT * FROM (VALUES (1, 'ann', true, 0), (2, 'bob', false, 0)) v (id, name, vip, hits);
CREATE FUNCTION rate_key(text) RETURNS text LANGUAGE plpgsql IMMUTABLE AS $$BEGIN RETURN 'rate/' || md5($1); END$$;
CREATE FUNCTION volatile_key(text) RETURNS text LANGUAGE plpgsql AS $$BEGIN RETURN 'rate/' || md5($1); END$$;
CREATE FUNCTION tenant() RETURNS text LANGUAGE sql STABLE AS $$SELECT current_setting('app.tenant')$$;
SET app.tenant = 'ann'`

// newSpellingSession returns a session beside a table with a few named keys, and further keys under rate/.
func newSpellingSession(t *testing.T, cfg Config, further int) *computedSession {
	t.Helper()
	hash := sha256.Sum256([]byte("ann"))
	keys := map[string]string{
		"current": "ann", "rate/ann": "7", "rate/bob": "3", "rate/postgres": "5", "rate/42": "4", "rate/10.1.2.0": "6",
		"rate/team/a": "1", "rate/team/b": "2", fmt.Sprintf("rate/%x", md5.Sum([]byte("ann"))): "8",
		"rate/" + base64.StdEncoding.EncodeToString(hash[:]): "9", fmt.Sprintf("rate/%x", hash[:16]): "on",
	}
	for i := range further {
		keys[fmt.Sprintf("rate/%032d", i)] = "1"
	}

	pg, table := pgtest.New(t, pgtest.Options{}), wiretest.NewTable()
	table.Fill(keys, nil)
	cfg.Upstream = pg.Addr()
	cfg.Table = table
	srv, addr := startProxy(t, cfg)
	conn, err := pgconn.Connect(t.Context(), pgtest.URL(addr, pg.Password()))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = conn.Conn().Close() })

	s := &computedSession{PgConn: conn, t: t, srv: srv, direct: pg.URL()}
	s.run(spellingSetup)
	return s
}

// sent runs a statement, and returns its first value and the bytes of the table that PostgreSQL has received. params
// are separated by spaces, and each may end in ::type.
func (s *computedSession) sent(sql, params string) (value string, bytes uint64) {
	s.t.Helper()
	before := s.srv.Counts().TableBytes
	if params == "" {
		value = s.run(sql)
		return value, s.srv.Counts().TableBytes - before
	}

	var values [][]byte
	var types []uint32
	for param := range strings.FieldsSeq(params) {
		text, typ, _ := strings.Cut(param, "::")
		types = append(types, map[string]uint32{"varchar": oidVarchar, "int4": oidInt4, "numeric": oidNumeric}[typ])
		values = append(values, map[bool][]byte{false: []byte(text)}[text == "NULL"])
	}
	r := s.ExecParams(s.t.Context(), sql, values, types, nil, nil).Read()
	if r.Err != nil || len(r.Rows) == 0 {
		s.t.Fatalf("%s returns %d rows and the error %v, want a row", sql, len(r.Rows), r.Err)
	}
	return string(r.Rows[0][0]), s.srv.Counts().TableBytes - before
}

//go:embed testdata/spellings.txt
var spellings string

const volatileTimezone = "SELECT bool_or(provolatile = 'v') FROM pg_proc WHERE proname = 'timezone'"

// TestSpellings pins the bytes that the statements in testdata/spellings.txt send to PostgreSQL.
func TestSpellings(t *testing.T) {
	t.Parallel()
	s := newSpellingSession(t, Config{}, 2000)
	for line := range strings.Lines(spellings) {
		fields := strings.SplitN(line, ";", 4)
		if strings.HasPrefix(line, "#") || len(fields) < 4 {
			continue
		}
		for i := range fields {
			fields[i] = strings.TrimSpace(fields[i])
		}

		// In PostgreSQL 13, one of the functions named timezone is volatile.
		if strings.Contains(fields[3], "AT TIME ZONE") && s.run(volatileTimezone) == "t" {
			fields[0] = "many"
		}

		value, bytes := s.sent(fields[3], fields[2])
		size := fmt.Sprint(bytes)
		if bytes > manyKeys {
			size = "many"
		}
		if size != fields[0] || value != fields[1] {
			t.Errorf("%s sends %s bytes and returns %q, want %s and %q", fields[3], size, value, fields[0], fields[1])
		}
	}
}

// TestFewKeysAreNotAvoided checks that the server evaluates no key first if that saves little.
func TestFewKeysAreNotAvoided(t *testing.T) {
	t.Parallel()
	s := newSpellingSession(t, Config{}, 700)
	if _, bytes := s.sent("SELECT raftable('rate/' || md5($1))::int", "ann"); bytes < 700*32 {
		t.Errorf("the statement sends %d bytes, want all keys under rate/", bytes)
	}
}

// TestClosedKeysAndMemory checks that the results count against the memory of sessions, and that a statement works
// without them.
func TestClosedKeysAndMemory(t *testing.T) {
	t.Parallel()
	s := newSpellingSession(t, Config{Memory: 2 * maxClosed}, 1000)
	if value, bytes := s.sent("SELECT raftable('rate/' || md5($1))::int", "ann"); value != "8" || bytes < manyKeys {
		t.Errorf("the statement returns %q and sends %d bytes, want 8 and all keys under rate/", value, bytes)
	}
	eventually(t, "all memory is released", func() bool { return s.srv.memory.used.Load() == 0 })
}

// TestTimeInPreparedKey changes the settings under which a prepared statement has read its constants.
func TestTimeInPreparedKey(t *testing.T) {
	t.Parallel()
	s := newSpellingSession(t, Config{EvaluateKeysFirst: true}, 0)
	for _, sql := range []string{
		"SELECT raftable('rate/' || (41 + date_part('month', date '01/02/2020'))::int::text)::int FROM users",
		"SELECT value FROM raftable() WHERE key = 'rate/' || (41 + date_part('month', date '01/02/2020'))::int::text",
	} {

		s.run("SET DateStyle = MDY")
		if _, err := s.Prepare(t.Context(), sql[:20], sql, nil); err != nil {
			t.Fatal(err)
		}
		s.run("SET DateStyle = DMY")

		r := s.ExecPrepared(t.Context(), sql[:20], nil, nil, nil).Read()
		if r.Err != nil || len(r.Rows) == 0 || string(r.Rows[0][0]) != "4" {
			t.Errorf("%s returns %q and the error %v, want the value of rate/42", sql, r.Rows, r.Err)
		}
	}
}
