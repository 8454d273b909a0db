package oracle

import (
	"context"
	_ "embed"
	"errors"
	"flag"
	"fmt"
	"maps"
	"net"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgconn"
	"github.com/rs/zerolog"

	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/sqlstate"
	"github.com/raftproxy/raftproxy/internal/testing/pgbouncer"
	"github.com/raftproxy/raftproxy/internal/testing/wiretest"
	"github.com/raftproxy/raftproxy/proxy"
)

var (
	// The default timeout is long, because the slowest statements need about a second of processor time, and many times
	// as long on a busy machine.
	timeout = flag.Duration("oracle.timeout", 2*time.Minute, "how long to wait for a response")
	self    = flag.Bool("oracle.self", false, "compare the oracle with a second oracle instead of the proxy")
	pooler  = flag.Bool("oracle.pgbouncer", false, "put PgBouncer, in session mode, between the proxy and the server")

	//go:embed testdata/setup.sql
	setupSQL string
	//go:embed testdata/functions.sql
	functionsSQL string
)

// world is a PostgreSQL server with the two databases that the tests compare. The "plain" database is the oracle, in
// which the raftable functions are real SQL functions. The "behind" database is used through the proxy.
type world struct {
	server        *pgtest.Server
	table         *wiretest.Table
	plain, behind *side
	version       int // major version of the server
	planned       int // tolerated responses with a data error on only one side; see differsByValueError
	end           func()
}

// side is one of the two compared databases, the oracle or the one behind the proxy, with its connections.
type side struct {
	database, network, addr string
	functions               string // SQL that creates the functions of the database
	direct                  string // URL that bypasses the proxy
	control                 *pgconn.PgConn
	session                 *conn // runs the tested statements; nil before the first one, and after an error
	names                   *names
}

// shared is the world that most tests use. sharedWorld creates it on first use.
var shared *world

func TestMain(m *testing.M) {
	flag.Parse()
	code := m.Run()
	if shared != nil {
		shared.end()
	}
	if n := timeouts.Load(); n > 0 {
		fmt.Printf("FAIL: %d responses did not arrive in %v\n", n, *timeout)
		code = 1
	}
	os.Exit(code)
}

func sharedWorld(t *testing.T) *world {
	t.Helper()
	if shared == nil {
		w, err := newWorld()
		if err != nil {
			t.Fatal(err)
		}
		shared = w
	}
	return shared
}

// newWorld starts a world. config has additional lines for postgresql.conf.
func newWorld(config ...string) (*world, error) {
	server, err := pgtest.Start(context.Background(), pgtest.Options{
		Config: append([]string{
			"log_min_messages = panic", "log_min_error_statement = panic", "autovacuum = off", "jit = off",
			"synchronous_commit = off",
			"max_parallel_workers_per_gather = 0", "timezone = UTC", "log_timezone = UTC", "full_page_writes = off",
		}, config...),
	})
	if err != nil {
		return nil, err
	}

	w := &world{server: server, table: wiretest.NewTable()}
	w.table.Revision() // makes the table record its changes
	w.end = func() { _ = server.Close() }
	upstream := server.Socket()
	if *pooler {
		upstream, err = w.startPgBouncer()
		if err != nil {
			w.end()
			return nil, err
		}
	}

	addr, stop, err := serve(proxy.Config{Upstream: upstream, Table: w.table, EvaluateKeysFirst: true})
	if err != nil {
		w.end()
		return nil, err
	}
	w.atEnd(stop)

	w.plain = &side{database: "plain", network: "unix", addr: server.Socket(), functions: functionsSQL}
	w.behind = &side{database: "behind", network: "unix", addr: addr}
	if *self {
		w.behind.addr = server.Socket()
		w.behind.functions = functionsSQL
	}
	for _, s := range []*side{w.plain, w.behind} {
		if err := s.create(server); err != nil {
			w.end()
			return nil, err
		}
	}

	rows, err := w.plain.ask("SHOW server_version_num")
	if err != nil {
		w.end()
		return nil, err
	}
	n, err := strconv.Atoi(rows[0][0])
	w.version = n / 10000
	return w, err
}

// atEnd registers a cleanup function, which w.end calls before those registered earlier.
func (w *world) atEnd(stop func()) {
	end := w.end
	w.end = func() {
		stop()
		end()
	}
}

// startPgBouncer starts PgBouncer in front of the server, and returns its address.
func (w *world) startPgBouncer() (address string, err error) {
	p, err := pgbouncer.Start(pgbouncer.Options{Upstream: fmt.Sprint(w.server.SocketDir(), ":", w.server.Port())})
	if err != nil {
		return "", err
	}
	w.atEnd(func() { _ = p.Close() })
	return p.Addr, nil
}

// serve runs a proxy on a unix socket.
func serve(cfg proxy.Config) (addr string, stop func(), err error) {
	cfg.Logger = zerolog.Nop()
	srv, err := proxy.New(cfg)
	if err != nil {
		return "", nil, err
	}

	dir, err := os.MkdirTemp("", "oracle")
	if err != nil {
		return "", nil, err
	}
	addr = filepath.Join(dir, "s")
	l, err := net.Listen("unix", addr)
	if err != nil {
		return "", nil, err
	}

	done := make(chan error, 1)
	go func() { done <- srv.Serve(l) }()
	return addr, func() {
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		defer cancel()
		_ = srv.Shutdown(ctx)
		<-done
		_ = os.RemoveAll(dir)
	}, nil
}

// create creates the side's database and opens its control connection.
func (s *side) create(server *pgtest.Server) error {
	ctx := context.Background()
	c, err := pgconn.Connect(ctx, server.URL())
	if err != nil {
		return err
	}
	defer c.Close(ctx)

	texts := []string{"CREATE DATABASE " + s.database}
	if s.functions != "" {
		// Give the oracle the proxy's default settings. PostgreSQL accepts them as custom placeholder settings.
		texts = append(texts,
			"ALTER DATABASE "+s.database+" SET raftable.consistency = 'local'",
			"ALTER DATABASE "+s.database+" SET raftable.timeout = '5s'")
	}
	for _, text := range texts {
		if _, err := c.Exec(ctx, text).ReadAll(); err != nil {
			return err
		}
	}

	s.direct = strings.Replace(server.URL(), "/postgres?", "/"+s.database+"?", 1)
	return s.renewControl()
}

// renewControl replaces the connection that bypasses the proxy. PostgreSQL keeps the plans of dropped PL/pgSQL
// functions until the session ends, and checks them all at each TRUNCATE, so an old session is slow.
func (s *side) renewControl() (err error) {
	if s.control != nil {
		_ = s.control.Close(context.Background())
	}
	s.control, err = pgconn.Connect(context.Background(), s.direct)
	return err
}

// ask runs SQL on a connection that bypasses the proxy, and returns the rows of the last statement.
func (s *side) ask(text string) (rows [][]string, err error) {
	results, err := s.control.Exec(context.Background(), text).ReadAll()
	if err != nil {
		return nil, fmt.Errorf("%s: %w in %.300s", s.database, err, text)
	}
	for _, row := range results[len(results)-1].Rows {
		var words []string
		for _, v := range row {
			words = append(words, string(v))
		}
		rows = append(rows, words)
	}
	return rows, nil
}

// build empties the database and runs a file's setup.
func (s *side) build(setup string) error {
	s.disconnect()
	if err := s.renewControl(); err != nil {
		return err
	}

	rows, err := s.ask(`SELECT format('DROP SCHEMA %I CASCADE', nspname) FROM pg_namespace
		WHERE nspname NOT LIKE 'pg\_%' AND nspname NOT IN ('hostile', 'information_schema')
		UNION ALL SELECT 'SELECT lo_unlink(' || oid || ')' FROM pg_largeobject_metadata`)
	if err != nil {
		return err
	}

	text := "SET client_min_messages = error;"
	for _, row := range rows {
		text += row[0] + ";"
	}
	_, err = s.ask(text + "CREATE SCHEMA public; GRANT ALL ON SCHEMA public TO PUBLIC;" + setupSQL + s.functions + ";" +
		setup + "; SELECT harness.keep()")
	if err != nil {
		return err
	}

	// Vacuum the catalogs. The server has no autovacuum, so each restore would otherwise scan the dead rows of all
	// dropped objects.
	_, err = s.ask("VACUUM pg_class, pg_attribute, pg_type, pg_proc, pg_namespace, pg_depend")
	if err != nil {
		return err
	}
	return s.loadNames()
}

// loadNames reads the OIDs of the objects that the setup has created.
func (s *side) loadNames() error {
	//nolint:lll // raw string
	rows, err := s.ask(`SELECT c.oid, n.nspname || '.' || relname FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace WHERE c.oid >= 16384
		UNION ALL SELECT t.oid, n.nspname || '.' || typname FROM pg_type t JOIN pg_namespace n ON n.oid = typnamespace WHERE t.oid >= 16384`)
	if err != nil {
		return err
	}
	s.names = &names{known: map[uint32]string{}, seen: map[uint32]string{}}
	for _, row := range rows {
		oid, err := strconv.ParseUint(row[0], 10, 32)
		if err != nil {
			return err
		}
		s.names.known[uint32(oid)] = strings.TrimPrefix(row[1], "public.")
	}
	return nil
}

func (w *world) build(setup string) error {
	return both(func(s *side) error { return s.build(setup) }, w.plain, w.behind)
}

// both calls do concurrently for sides a and b, and joins their errors.
func both(do func(*side) error, a, b *side) error {
	done := make(chan error)
	go func() { done <- do(a) }()
	err := do(b)
	return errors.Join(err, <-done)
}

// connect opens a session if there is none.
func (s *side) connect() error {
	s.names.seen = map[uint32]string{}
	if s.session != nil {
		return nil
	}
	var err error
	s.session, err = dial(s.network, s.addr, s.database, s.names)
	return err
}

func (s *side) disconnect() {
	if s.session != nil {
		_ = s.session.c.Close()
		s.session = nil
	}
}

// restore resets the session. If the database argument is true, it also resets the database's contents to their state
// after the setup.
func (s *side) restore(database bool) error {
	if s.session != nil {
		if s.session.status != 'I' {
			s.session.query("ROLLBACK")
		}
		s.session.query("DISCARD ALL")
		if s.session.err != nil || s.session.status != 'I' {
			s.disconnect()
		}
	}
	if !database {
		return nil
	}
	_, err := s.ask("SET lock_timeout = '1min'; SELECT harness.restore()")
	return err
}

// rows returns the contents of the oracle's table.
func (s *side) rows() (map[string]string, error) {
	rows, err := s.ask("SELECT key, value FROM harness.rows")
	content := map[string]string{}
	for _, row := range rows {
		content[row[0]] = row[1]
	}
	return content, err
}

// fill sets the contents of the oracle's and the proxy's key-value tables. If stall is true, writes through the proxy
// block until they time out, and have no effect.
func (w *world) fill(rows map[string]string, stall bool) error {
	var block func(context.Context) error
	if stall {
		block = func(ctx context.Context) error {
			<-ctx.Done()
			return &sqlstate.Error{State: "55000", Message: "the table stands still", Detail: "not applied"}
		}
	}
	w.table.Fill(rows, block)
	if *self {
		return both(func(s *side) error { return s.fill(rows) }, w.plain, w.behind)
	}
	return w.plain.fill(rows)
}

func (s *side) fill(rows map[string]string) error {
	now, err := s.rows()
	if err != nil {
		return err
	}
	counted, err := s.ask("SELECT r.last_value + t.last_value FROM harness.revision r, harness.turns t")
	if err != nil || (maps.Equal(now, rows) && counted[0][0] == "0") {
		return err
	}

	var keys, values []string
	for k, v := range rows {
		keys = append(keys, literal(k))
		values = append(values, literal(v))
	}
	_, err = s.ask(fmt.Sprintf("SET lock_timeout = '1min'; SELECT harness.fill(ARRAY[%s]::text[], ARRAY[%s]::text[])",
		strings.Join(keys, ","), strings.Join(values, ",")))
	return err
}

func literal(s string) string {
	return "E'" + strings.NewReplacer(`\`, `\\`, `'`, `\'`).Replace(s) + "'"
}
