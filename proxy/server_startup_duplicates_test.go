package proxy

import (
	"crypto/tls"
	"fmt"
	"strings"
	"testing"

	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/proxy/internal/startup"
)

// TestDuplicateStartupParameters checks that the proxy uses the same value as PostgreSQL if a startup packet repeats a
// parameter.
func TestDuplicateStartupParameters(t *testing.T) {
	t.Parallel()
	pg := pgtest.New(t, pgtest.Options{})
	long := strings.Repeat("a", 70)
	dialWire(t, pg.Addr()).expect("CREATE ROLE alice LOGIN; CREATE ROLE "+long+" LOGIN", "C CREATE ROLE")

	for _, c := range []struct {
		params []string // appended to user=postgres and database=postgres
		ask    string
		of     func(st *startup.Packet) string
	}{
		{[]string{"user", "alice"}, "current_user", (*startup.Packet).User},
		{[]string{"user", "alice", "user", long}, "current_user", (*startup.Packet).User},
		{[]string{"database", "template1"}, "current_database()", func(st *startup.Packet) string {
			return st.Parameter("database")
		}},
		{[]string{"application_name", "one", "application_name", "two"}, "current_setting('application_name')",
			func(st *startup.Packet) string { return st.Parameter("application_name") }},
		{[]string{"options", "-c geqo=off", "options", "-c work_mem=1MB"}, "'-c work_mem='||current_setting('work_mem')",
			func(st *startup.Packet) string { return st.Parameter("options") }},
		{[]string{"options", "-c geqo=off", "options", ""}, "CASE current_setting('geqo') WHEN 'on' THEN '' END",
			func(st *startup.Packet) string { return st.Parameter("options") }},
	} {
		st := &startup.Packet{Raw: startWire(3<<16, c.params...)}
		dialWire(t, pg.Addr(), c.params...).expect("SELECT "+c.ask, fmt.Sprintf("D %q", c.of(st)))
	}

	// Repeat the "replication" parameter. A physical replication connection refuses SQL, so a query shows which of the
	// values PostgreSQL has used.
	for _, values := range [][]string{
		{"true", "false"}, {"false", "true"}, {"true", "database"}, {"database", "true"}, {"database", "false"},
		{"off", "on", "off"},
	} {
		var params []string
		for _, v := range values {
			params = append(params, "replication", v)
		}

		st := &startup.Packet{Raw: startWire(3<<16, params...)}
		refused := strings.Contains(dialWire(t, pg.Addr(), params...).ask("SELECT 1"), "E ")
		if physical(st) != refused {
			t.Errorf("replication=%q: physical is %v, but PostgreSQL refuses SQL: %v", values, !refused, refused)
		}
	}
}

// TestCertificateForAnotherUser checks that a client certificate must name the user that PostgreSQL logs in, even if
// the startup packet names two users, or a name that PostgreSQL truncates.
func TestCertificateForAnotherUser(t *testing.T) {
	t.Parallel()
	pg := pgtest.New(t, pgtest.Options{})
	ca := newCA(t)
	a := Access{ClientTLS: ca.issue("raftproxy", "127.0.0.1").clientTLS(ClientTLSAllow)}
	a.ClientTLS.CAFile = ca.file
	_, addr := farProxy(t, pg.Addr(), "192.0.2.1", a)

	long := strings.Repeat("a", 64) // PostgreSQL truncates the name by one letter
	dialWire(t, pg.Addr()).expect("CREATE ROLE "+long[1:]+" LOGIN", "C CREATE ROLE")
	for _, c := range []struct {
		certified string
		users     []string
		in        bool
	}{
		{"alice", []string{"alice", "postgres"}, false},
		{"postgres", []string{"alice", "postgres"}, true},
		{long, []string{long}, false},
		{long[1:], []string{long}, true},
	} {
		var params []string
		for _, u := range c.users {
			params = append(params, "user", u)
		}

		w := wireTarget{
			addr: addr,
			tls:  &tls.Config{InsecureSkipVerify: true, Certificates: []tls.Certificate{ca.issue(c.certified).Certificate}},
		}.connect(t)
		w.send(startWire(3<<16, params...))

		said := strings.Join(w.begin(), "\n")
		in := strings.HasSuffix(said, "Z I")
		if in != c.in || (!in && !strings.Contains(said, `C="28000"`)) {
			t.Errorf("certificate for %s, users %q: got %s; want a session: %v, or else 28000", c.certified, c.users, said, c.in)
		}
	}
}

func physical(st *startup.Packet) bool {
	_, noSQL := st.Replication()
	return noSQL
}
