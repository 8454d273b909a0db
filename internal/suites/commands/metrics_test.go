package commands

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/sys/child"
	"github.com/raftproxy/raftproxy/internal/testing/e2e"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/poll"
)

func TestAlerts(t *testing.T) {
	need.CI(t)
	t.Parallel()
	need.Program(t, "promtool")
	for _, args := range [][]string{
		{"check", "rules", "../../../deploy/prometheus/alerts.yaml"},
		{"test", "rules", "../../../deploy/prometheus/alerts_test.yaml"},
	} {
		if out, err := exec.Command("promtool", args...).CombinedOutput(); err != nil {
			t.Errorf("promtool %s: %v\n%s", strings.Join(args, " "), err, out)
		}
	}

	rules, err := os.ReadFile("../../../deploy/prometheus/alerts.yaml")
	if err != nil {
		t.Fatal(err)
	}
	links := regexp.MustCompile(`runbook_url: https://github.com/raftproxy/raftproxy/blob/main/(\S+)#([^\s}]+)`).
		FindAllSubmatch(rules, -1)
	if len(links) < strings.Count(string(rules), "alert:") {
		t.Errorf("only %d alerts have a link", len(links)) // TestLinks checks the targets of these links
	}
}

// TestDashboard checks that all queries of the dashboard return results from a Prometheus server that scrapes a busy
// group.
func TestDashboard(t *testing.T) {
	need.CI(t)
	t.Parallel()
	need.Program(t, "prometheus")
	addresses := []string{pgtest.FreeAddress(t), pgtest.FreeAddress(t), pgtest.FreeAddress(t)}
	g := e2e.NewGroup(t, group.Options{Nodes: 3, Etcd: true, Args: func(n *group.Node) []string {
		return []string{"--metrics-listen", addresses[n.ID-1]}
	}})

	var targets []string
	for _, address := range addresses {
		targets = append(targets, "'"+address+"'")
	}

	port, err := pgtest.FreePort()
	if err != nil {
		t.Fatal(err)
	}
	dir := t.TempDir()
	settings := fmt.Sprintf("global: {scrape_interval: 1s}\n"+
		"scrape_configs: [{job_name: raftproxy, static_configs: [{targets: [%s]}]}]\n", strings.Join(targets, ", "))
	if err := os.WriteFile(filepath.Join(dir, "prometheus.yml"), []byte(settings), 0o600); err != nil {
		t.Fatal(err)
	}
	address := fmt.Sprintf("127.0.0.1:%d", port)
	server, err := child.Start(exec.Command("prometheus", "--config.file="+filepath.Join(dir, "prometheus.yml"),
		"--storage.tsdb.path="+filepath.Join(dir, "data"),
		"--web.listen-address="+address), syscall.SIGKILL)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = server.Kill() })

	n := g.Nodes()[0]
	work := func() { // work makes some calls of each kind
		e2e.MustPsql(t, n.URL(), "select raftable('k', 'v'); select 1 where raftable('k') = 'v'")
		e2e.MustPsql(t, n.URL(), "select raftable('k')")
		e2e.MustPsql(t, n.URL(), "select 1")
		_, _ = e2e.Psql(t.Context(), n.URL(), "select 1 where raftable('k', 'v') is null")
	}

	dashboard, err := os.ReadFile("../../../deploy/grafana/dashboard.json")
	if err != nil {
		t.Fatal(err)
	}
	var d struct {
		Panels []struct {
			Title   string
			Targets []struct{ Expr string }
		}
	}
	if err := json.Unmarshal(dashboard, &d); err != nil {
		t.Fatal(err)
	}

	asked := 0
	for _, p := range d.Panels {
		for _, target := range p.Targets {
			asked++
			query := strings.NewReplacer("$__rate_interval", "1m", "$job", ".*").Replace(target.Expr)
			poll.For(t, p.Title+": "+query, func() error {
				work()
				return prometheusHas(address, query)
			})
		}
	}
	if asked < 20 {
		t.Errorf("the dashboard has only %d queries", asked)
	}
}

// prometheusHas returns an error if a query has no result.
func prometheusHas(address, query string) error {
	c := http.Client{Timeout: 5 * time.Second}
	resp, err := c.Get("http://" + address + "/api/v1/query?query=" + url.QueryEscape(query))
	if err != nil {
		return err
	}
	defer func() { _ = resp.Body.Close() }()
	var answer struct {
		Error string
		Data  struct{ Result []struct{ Value []any } }
	}
	if err := json.NewDecoder(resp.Body).Decode(&answer); err != nil {
		return err
	}
	if len(answer.Data.Result) == 0 || fmt.Sprint(answer.Data.Result[0].Value[1]) == "NaN" {
		return fmt.Errorf("no result: %s", answer.Error)
	}
	return nil
}

// TestCallMetrics checks that sets and linearizable gets are counted, from SQL and from commands, and that all
// series begin with 0.
func TestCallMetrics(t *testing.T) {
	need.CI(t)
	t.Parallel()
	n := e2e.NewGroup(t, group.Options{Nodes: 1}).Nodes()[0]

	states, err := os.ReadFile("../../../internal/sqlstate/sqlstate.go")
	if err != nil {
		t.Fatal(err)
	}
	_, before := e2e.HTTPGet(t, n, "/metrics")
	series := []string{`raftproxy_call_seconds_count{call="set"}`}
	for _, found := range regexp.MustCompile(`= "(\w{5})"`).FindAllSubmatch(states, -1) {
		series = append(series, fmt.Sprintf("raftproxy_errors_total{sqlstate=%q}", found[1]))
	}
	for _, s := range series {
		if !strings.Contains(before, "\n"+s+" 0\n") {
			t.Errorf("%s does not begin with 0", s)
		}
	}

	count := func(call string) (count int) {
		_, metrics := e2e.HTTPGet(t, n, "/metrics")
		_, line, _ := strings.Cut(metrics, "\nraftproxy_call_seconds_count{call=\""+call+"\"} ")
		_, _ = fmt.Sscan(line, &count)
		return count
	}

	e2e.MustPsql(t, n.URL(), "select raftable('k', 'v')")
	synced := count("sync")
	for _, args := range []string{"set k w", "get k --linearizable"} {
		if r := e2e.Run(t, []string{"RAFTPROXY_ADMIN=" + n.Admin}, strings.Fields(args)...); r.Code != 0 {
			t.Fatalf("%s: got %+v, want exit code 0", args, r)
		}
	}

	if r := e2e.Run(t, nil, "set", strings.Repeat("long", 200), "v", "--admin", n.Admin); r.Code == 0 {
		t.Errorf("set of a long key: got %+v, want a refusal", r)
	}
	_, exported := e2e.HTTPGet(t, n, "/metrics")
	if !strings.Contains(exported, `raftproxy_errors_total{sqlstate="22001"} 1`) {
		t.Error("the refused set is not counted")
	}
	if got := count("set"); got != 2 {
		t.Errorf("the metrics count %d sets, want 2", got)
	}
	if got := count("sync"); got <= synced {
		t.Errorf("the metrics count %d linearizable gets, want more than %d", got, synced)
	}
}
