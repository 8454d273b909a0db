package proxy

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"net"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"time"

	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/wiretest"
)

// withServerFault returns a relay hook that injects each run's server-side fault. The map holds each *faultRun under
// its number.
func withServerFault(runs *sync.Map) func(proxy net.Conn, startup []byte) net.Conn {
	return func(proxy net.Conn, startup []byte) net.Conn {
		var number int
		if _, after, ok := bytes.Cut(startup, []byte("application_name\x00")); ok {
			_, _ = fmt.Sscanf(string(after), "%d", &number)
		}

		c := &faultyConn{Conn: proxy, rnd: rand.New(rand.NewPCG(uint64(number), 7)), piece: 500, stall: func() {}}
		if run, ok := runs.Load(number); ok {
			c.kind = run.(*faultRun).server
			c.at = run.(*faultRun).serverAt
		}
		return c
	}
}

// forgetfulOracle makes the oracle's sets store nothing, so that concurrent sessions do not see each other's
// sets.
//
//nolint:lll // raw string
const forgetfulOracle = `
CREATE OR REPLACE FUNCTION public.raftable(key varchar(512), value text, timeout_ms int) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	IF $1 IS NULL THEN
		RAISE EXCEPTION 'raftable: the key must not be NULL' USING ERRCODE = '22004', DETAIL = 'This call changed nothing.';
	END IF;
END $$;
`

// TestFaultsPostgres is like TestFaults, but with real servers. Through the proxy, the client must see the responses of
// a server that has the functions in SQL, or a prefix of them.
func TestFaultsPostgres(t *testing.T) {
	need.CI(t)
	t.Parallel()
	n := 400
	if *faultRuns > 0 {
		n = max(1, *faultRuns/20)
	}

	seed := need.Seed(t)
	options := pgtest.Options{Config: []string{"max_connections = 60", "log_min_messages = fatal"}}
	plain, behind := pgtest.New(t, options), pgtest.New(t, options)
	dialWire(t, plain.Socket()).ask(oracle)
	dialWire(t, plain.Socket()).ask(forgetfulOracle)

	for _, pg := range []*pgtest.Server{plain, behind} {
		w := dialWire(t, pg.Socket())
		w.ask("CREATE TABLE t (a text)")
		w.ask("CREATE TABLE rows AS SELECT * FROM (VALUES (1, 'h0', 'h0', 'v'), (2, 'h1', NULL, 'v'), (3, 'h2', 'h2', " +
			"'v')) r(n, k, bad, v)")
	}

	l, err := net.Listen("unix", filepath.Join(t.TempDir(), "s"))
	if err != nil {
		t.Fatal(err)
	}
	var runs sync.Map
	faulty := &relay{wrap: withServerFault(&runs)}
	faulty.start(t, l, behind.Socket())

	srv, addr := startProxy(t, Config{Upstream: faulty.addr(), Table: wiretest.NewTable()})
	playFaults(t, n, func(number int) error {
		run := newFaultRun(t, seed, number)
		runs.Store(number, run)
		defer runs.Delete(number)

		want, err := run.direct(plain.Addr(), len(run.send))
		if err != nil {
			return err
		}

		least, alternative := want, want
		if run.client == faultShut {
			least, err = run.direct(plain.Addr(), run.clientAt)
			if err != nil {
				return err
			}
			alternative = least
		}
		least = least[:strings.LastIndexByte(least, ' ')+1]
		if run.client > faultShut || run.server > faultStall {
			least = ""
		}

		c, err := net.Dial("tcp", addr)
		if err != nil {
			return err
		}
		_ = c.SetDeadline(time.Now().Add(wireTimeout))
		started := time.Now()
		said := types(run.play(c, func() {}))
		if time.Since(started) >= wireTimeout {
			return fmt.Errorf("the session does not end\nthe client saw %s\n%v", said, run)
		}

		if run.server > faultStall {
			said = strings.TrimSuffix(said, "E")
		}
		// Accept a prefix of either direct run: the one with all messages (want), or the one that stops where the
		// client half-closes its connection (alternative). After a half-close, PostgreSQL discards the responses that
		// it has not flushed, but the proxy may have made it flush more of them than a direct client would.
		begins := strings.HasPrefix(want, said) || strings.HasPrefix(alternative, said)
		if !begins || !strings.HasPrefix(said, least) {
			return fmt.Errorf("the client saw\n%s\nwant\n%s\nor at least\n%s\n%v", said, want, least, run)
		}
		return nil
	})
	eventually(t, "all sessions end", func() bool { return srv.Sessions() == 0 })
}

// direct sends the first bytes of the run's messages to addr, without a fault, and returns the types of the responses.
// The bytes parameter says how many to send.
func (run *faultRun) direct(addr string, bytes int) (string, error) {
	c, err := net.Dial("tcp", addr)
	if err != nil {
		return "", err
	}
	_ = c.SetDeadline(time.Now().Add(wireTimeout))
	twin := &faultRun{number: run.number, rnd: rand.New(rand.NewPCG(1, 2)), send: run.send[:bytes], stopReading: -1,
		terminate: run.terminate && run.client != faultShut}
	return types(twin.play(c, nil)), nil
}
