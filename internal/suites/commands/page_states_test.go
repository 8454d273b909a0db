package commands

import (
	"cmp"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"strings"
	"testing"

	"github.com/raftproxy/raftproxy/cluster"
	"github.com/raftproxy/raftproxy/internal/node"
	"github.com/raftproxy/raftproxy/internal/postgres/primary"
	"github.com/raftproxy/raftproxy/internal/testing/browser"
	"github.com/raftproxy/raftproxy/internal/testing/poll"
)

// pageState is a state of a group, with the texts that the page must and must not show for it.
type pageState struct {
	name        string
	status      node.Status
	locks       string // response to GET /v1/locks; the request fails if it is empty
	want, never []string
}

func pageStates() []pageState {
	const a, b, c = "pg-1.example.net:5432", "pg-2.example.net:5432", "pg-3.example.net:5432"
	const markup = "<img src=x onerror=alert(1)>"
	state := func(down error, servers ...primary.Status) node.Status {
		s := node.Status{
			Version: "1.0.0", Sessions: 12, Upstream: a + ", " + b + ", " + c, Servers: servers, PostgresUp: down == nil,
		}
		s.Status = cluster.Status{
			Number: 1, Leader: 2, Ready: true, Keys: 2, Usage: 2048, Quota: 256 << 20, DiskFree: 1 << 40,
			Revision: 1796000000000123, StateHash: "1", FeatureVersion: 3,
		}
		for i := range uint64(3) {
			s.Members = append(s.Members, cluster.MemberStatus{
				Number: i + 1, Address: fmt.Sprintf("node-%d.example.net:7001", i+1), Votes: true, Reachable: true, Self: i == 0,
				Leads: i == 1, Lag: new(i / 2 * 3),
			})
		}
		s.Problems = node.Problems(&s, down)
		return s
	}

	first := primary.Status{Address: a, Role: primary.Primary, Timeline: 2}
	healthy := state(nil, first,
		primary.Status{Address: b, Role: primary.StandbyRole, Timeline: 2, Lag: new(uint64(0))},
		primary.Status{Address: c, Role: primary.StandbyRole, Timeline: 2, Lag: new(uint64(48 << 10))})

	noPrimary := state(primary.NoPrimaryError{Details: a + " refuses connections; " + b +
		" is a standby; " + c + " is a standby. " +
		"Start the primary. If it is lost, make sure that it stays down, and promote a standby."},
		primary.Status{
			Address: a,
			Role:    primary.Unknown,
			Reason:  "refuses connections",
			Problems: []string{
				a + " refuses connections. Check the server and the network to it. " +
					"Rebuild it if it is lost. If it will not return, remove it from the setting upstream.",
			},
		},
		primary.Status{Address: b, Role: primary.StandbyRole, Timeline: 2},
		primary.Status{Address: c, Role: primary.StandbyRole, Timeline: 2})

	noLeader := state(nil, first,
		primary.Status{Address: b, Role: primary.Behind, Timeline: 2, Lag: new(uint64(900 << 20))},
		primary.Status{
			Address:  c,
			Role:     primary.Outdated,
			Timeline: 1,
			Reason:   "accepts writes on timeline 1, but timeline 2 has started on " + a,
		},
		primary.Status{Address: "[2001:db8::4]:5432", Role: primary.Foreign, Reason: "belongs to another cluster"})
	noLeader.Ready = false
	noLeader.Leader = 0
	noLeader.ReadyReason = "no leader is known"
	noLeader.Members[1].Leads = false
	noLeader.Members[1].Reachable = false
	noLeader.Members[2].Reachable = false
	noLeader.NotReady = cluster.NotReady{NoLeader: true}
	noLeader.Problems = node.Problems(&noLeader, nil)

	troubled := healthy
	troubled.Listen = []string{"10.0.0.1:6432", "[::]:6433"}
	troubled.Problems = []string{"Member 3 is not reachable."}
	full := healthy
	full.CapacityFault = "member 2 is out of memory"
	blocked := func(obstacle node.Obstacle) node.Status {
		s := healthy
		s.Obstacles = []node.Obstacle{obstacle}
		s.Problems = node.Problems(&s, nil)
		return s
	}
	first.Reason = "is presumed to be the primary"

	const waiter = `{"holder":"a client at 10.0.0.8:40112","node":2}`
	const lock = `{"name":"job","holder":"a client at ` +
		`10.0.0.7:51234","node":1,"backend_pid":4711,"age_seconds":12.4,"waiters":[` + waiter + `]}`
	const lease = `{"key":"leader","remaining_seconds":8.2,"ttl_seconds":10,"holder":"host-b"}`
	many := `{"locks":[` + strings.Repeat(lock+",", 19) + `{"name":"` + markup +
		`","holder":"<b>x</b>\n\u202e","age_seconds":1,"omitted_waiters":480,"waiters":[` +
		strings.Repeat(waiter+",", 19) + waiter + `]}],` +
		`"leases":[{"key":"<i>y</i>","remaining_seconds":1,"ttl_seconds":1,"holder":""}` + strings.Repeat(","+lease, 19) +
		`],"omitted_locks":1981,"omitted_leases":1981}`
	return []pageState{
		{"healthy", healthy, `{"locks":[` + lock + `],"leases":[` + lease + `]}`,
			[]string{
				"Clients can write to the primary " + a, "Yes", "Nothing", "2 usable standbys", "48\u00a0KiB\u00a0behind",
				"3\u00a0entries\u00a0behind", "revision 1796000000000123",
				"10.0.0.7:51234", "10.0.0.8:40112", "12 s", "8 s of 10 s", "backend\u00a04711", "host-b", `\u202eevil`, `a\u000db`,
			}, []string{a + ", ", "may be outdated"}},
		{"counters", troubled, `{"leases":[` + lease + `,{"key":"rate/1","counter":true}],` +
			`"omitted_leases":9,"omitted_counters":9}`,
			[]string{"but this node sees 1 problem", "10.0.0.1:6432 or port 6433", "host-b", "10 expiring values"},
			[]string{"rate/1", "To list all"}},
		{"max-clients", blocked(node.MaxClients), "{}", []string{"Not new clients", "raise max-clients"},
			[]string{"Yes", "Nothing"}},
		{"max-connections", blocked(node.MaxConnections), "{}", []string{"Not new clients", "no free connection"},
			[]string{"Yes"}},
		{"disk-full", blocked(node.DiskFull), "{}", []string{"Not reliably", "53100", "Free some space"},
			[]string{"Yes", "Nothing"}},
		{"read-only", blocked(node.ReadOnly), "{}", []string{"The primary is read-only", "25006"},
			[]string{"Yes", "Nothing"}},
		{"synchronous", blocked(node.SynchronousStandby), "{}",
			[]string{"Commits do not complete", "synchronous_standby_names"}, []string{"Yes", "Nothing"}},
		{"outdated-locks", noLeader, `{"may_be_outdated":true}`, []string{"may be outdated", "Do not restart this node"},
			[]string{"Yes"}},
		{"no-primary", noPrimary, `{"locks":null,"leases":[]}`,
			[]string{
				"There is no primary. Start the primary.", "Not ready.", "None is known", "promote a standby",
				"There are no locks.", "There are no leases.",
			}, []string{"Yes", "Nothing"}},
		{"no-leader", noLeader, "",
			[]string{
				"Only to PostgreSQL", "no leader is known", "not reachable", "900\u00a0MiB\u00a0behind", "outdated", "foreign",
				"The locks could not be loaded: no leader",
			}, []string{"Yes"}},
		{"full", full, "{}", []string{"the table is full", "no capacity for new keys"}, []string{"Yes"}},
		{"many-locks", state(nil, first), many,
			[]string{
				"Not certain", markup, `<b>x</b>\u000a\u202e`, "<i>y</i>", "and 497 more", "20 of 2,001 locks",
				"20 of 2,001 leases",
			}, []string{"Yes"}},
	}
}

// servePage serves a page with the data of a state, and returns its URL.
func servePage(t *testing.T, page http.Handler, state pageState) string {
	t.Helper()
	mux := http.NewServeMux()
	mux.Handle("/{$}", page)
	mux.HandleFunc("/v1/status", func(w http.ResponseWriter, _ *http.Request) {
		_ = json.NewEncoder(w).Encode(state.status)
	})
	mux.HandleFunc("/v1/keys", func(w http.ResponseWriter, _ *http.Request) {
		_, _ = io.WriteString(w, `{"keys":[{"key":"app/maintenance","value":"off"},{"key":"leader","value":"host-a"},`+
			`{"key":"\u202eevil","value":"a\rb"}]}`)
	})
	mux.HandleFunc("/v1/locks", func(w http.ResponseWriter, r *http.Request) {
		if r.FormValue("limit") != "20" {
			t.Errorf("the page requests %s, want limit=20", r.URL)
		}
		if state.locks == "" {
			w.WriteHeader(http.StatusServiceUnavailable)
		}
		_, _ = io.WriteString(w, cmp.Or(state.locks, `{"sqlstate":"55000","message":"no leader is known"}`))
	})

	server := httptest.NewServer(mux)
	t.Cleanup(server.Close)
	return server.URL
}

// checkPageStates shows the page of the node at address with the data of each of pageStates.
func checkPageStates(t *testing.T, p *browser.Page, address string) {
	t.Helper()
	page := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: address})
	for _, state := range pageStates() {
		if _, err := p.Text(fmt.Sprintf("setTimeout(() => location = %q)", servePage(t, page, state))); err != nil {
			t.Fatal(err)
		}

		poll.For(t, "the page for "+state.name, func() error {
			text, err := p.Text("document.body?.innerText")
			if err != nil {
				return err // retry, since the browser is between two pages
			}
			for _, part := range append(state.want, "app/maintenance") {
				if !strings.Contains(text, part) {
					return fmt.Errorf("%q is missing in %s", part, text)
				}
			}
			for _, part := range append(state.never, "undefined", "NaN") {
				if strings.Contains(text, part) {
					return fmt.Errorf("%q occurs in %s", part, text)
				}
			}
			return nil
		})
		checkLayout(t, p)
	}
}
