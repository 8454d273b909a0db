package main

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"regexp"
	"strings"

	"github.com/raftproxy/raftproxy/internal/certs"
	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
)

var (
	frameworks, pages string
	withRules         bool
)

func storeFlags(flags *flag.FlagSet) {
	turnFlags(flags)
	flags.StringVar(&frameworks, "frameworks", "express,django", "the frameworks to measure")
	flags.StringVar(&pages, "pages", ".", "regular expression that selects the pages")
	flags.BoolVar(&withRules, "rules", false, "add the access rules of the manual")
}

// application returns the command of an application that internal/suites/stores tests. It is one process.
type application func(port string) *exec.Cmd

func django(port string) *exec.Cmd {
	cmd := exec.Command(storeTools+"/python/bin/python", "-m", "gunicorn", "--bind", "127.0.0.1:"+port,
		"--threads", "8", "--keep-alive", "600", "--no-control-socket", "--log-level", "warning", "application")
	cmd.Env = []string{"PYTHONPATH=client/django:client/django/tests", "PYTHONDONTWRITEBYTECODE=1"}
	return cmd
}

func (t *trial) express() (application, error) {
	script, err := t.installForNode("client/node/test/application.mjs")
	return func(port string) *exec.Cmd { return exec.Command("node", script, "127.0.0.1:"+port) }, err
}

// installForNode builds the package for Node, and installs it beside a temporary copy of a program, which it returns.
func (t *trial) installForNode(program string) (string, error) {
	dir, err := os.MkdirTemp("", "express")
	if err != nil {
		return "", err
	}
	t.cleanups = append(t.cleanups, func() error { return os.RemoveAll(dir) })

	const script = `deploy/stores.sh "$1" node
		mkdir -p "$1/site/node_modules/raftproxy-stores"
		tar -xf "$1"/*.tgz -C "$1/site/node_modules/raftproxy-stores" --strip-components=1
		cp "$3" "$1/site/main.mjs"
		ln -s "$2/node/node_modules" "$1"`
	if out, err := exec.Command("sh", "-ec", script, "sh", dir, storeTools, program).CombinedOutput(); err != nil {
		return "", fmt.Errorf("%w: %s", err, out)
	}
	return dir + "/site/main.mjs", nil
}

// site is a running application, with a session for each client.
type site struct {
	url     string
	client  *http.Client
	cookies []string
}

// get requests a page for a client with an IP address, and returns the cookie that the response sets.
func (s *site) get(page, cookie, address string) (newCookie string, err error) {
	request, err := http.NewRequest(http.MethodGet, s.url+page, nil)
	if err != nil {
		return "", err
	}
	request.Header.Set("Cookie", cookie)
	request.Header.Set("X-Forwarded-For", address)
	response, err := s.client.Do(request)
	if err != nil {
		return "", err
	}
	defer func() { _ = response.Body.Close() }()

	if _, err := io.Copy(io.Discard, response.Body); err != nil || response.StatusCode != http.StatusOK {
		return "", fmt.Errorf("%s returns %s (%v)", page, response.Status, err)
	}
	newCookie, _, _ = strings.Cut(response.Header.Get("Set-Cookie"), ";")
	return newCookie, nil
}

// startSite starts an application with a store, and logs the clients in.
func (t *trial) startSite(app application, e engine, clients int) (*site, error) {
	address, err := t.startServer(func(port string) *exec.Cmd {
		cmd := app(port)
		cmd.Env = append(append(os.Environ(), cmd.Env...), "ENGINE="+e.name, "STORE="+e.url, "NODE_EXTRA_CA_CERTS="+e.ca)
		return cmd
	})
	if err != nil {
		return nil, err
	}

	s := &site{url: "http://" + address, client: &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: clients}}}
	t.cleanups = append(t.cleanups, func() error { s.client.CloseIdleConnections(); return nil })
	for range clients {
		cookie, err := s.get("/login", "", oneAddress)
		if err != nil {
			return nil, err
		}
		s.cookies = append(s.cookies, cookie)
	}
	return s, nil
}

// engine is the server of an application's store.
type engine struct {
	name, url string
	ca        string // the file with the CA of its certificate
}

// startEngines starts three nodes, one Redis without a log, and one PostgreSQL server with fsync. As in production, all
// require TLS, and the nodes have table-role. The application reaches a follower.
func (t *trial) startEngines(ctx context.Context) ([]engine, error) {
	dir, err := os.MkdirTemp("", "certificates")
	if err != nil {
		return nil, err
	}
	t.cleanups = append(t.cleanups, func() error { return os.RemoveAll(dir) })
	tls := certs.Files{Cert: dir + "/server.crt", Key: dir + "/server.key", CA: dir + "/ca.crt"}
	if err := errors.Join(
		certs.InitForHosts(dir, "benchmark"), certs.IssueForHosts(dir, tls, []string{"localhost", "127.0.0.1"}, false),
	); err != nil {
		return nil, err
	}

	var settings []string // they apply once PostgreSQL has its certificate
	g, err := t.start(ctx, group.Options{
		Nodes: 3, OneServer: true, Login: true, Args: func(*group.Node) []string { return settings },
		Postgres: pgtest.Options{Auth: "scram-sha-256", Config: []string{"fsync = on", "synchronous_commit = on"}},
	})
	if err != nil {
		return nil, err
	}
	postgres := g.Nodes()[0].Postgres
	if err := postgres.UseTLS(ctx, tls.Cert, tls.Key); err != nil {
		return nil, err
	}
	const roles = "CREATE ROLE raftable; CREATE ROLE app LOGIN PASSWORD 'secret' IN ROLE raftable; " +
		"GRANT CREATE ON SCHEMA public TO app"
	if out, err := exec.CommandContext(ctx, "psql", postgres.URL(), "-c", roles).CombinedOutput(); err != nil {
		return nil, fmt.Errorf("%w: %s", err, out)
	}

	settings = []string{
		"--client-tls=require", "--client-tls-cert=" + tls.Cert, "--client-tls-key=" + tls.Key,
		"--upstream-tls=verify-ca", "--upstream-tls-ca=" + tls.CA, "--table-role=raftable",
	}
	for _, n := range g.Nodes() {
		if err := errors.Join(n.Stop(), n.Start(ctx), n.WaitReady(ctx)); err != nil {
			return nil, err
		}
	}

	leader, err := g.Leader(ctx)
	if err != nil {
		return nil, err
	}
	for _, prefix := range []string{"session/", "cache/", "rate/"} {
		rule := exec.CommandContext(ctx, t.program, "writers", "app", "--prefix", prefix, "--admin", leader.Admin)
		if withRules && rule.Run() != nil {
			return nil, fmt.Errorf("cannot add the rule for %s", prefix)
		}
	}

	redis, err := t.startServer(func(port string) *exec.Cmd {
		return exec.Command(storeTools+"/python/bin/redis-server", "--bind", "127.0.0.1", "--dir", dir, "--save", "",
			"--port", "0", "--tls-port", port, "--tls-cert-file", tls.Cert, "--tls-key-file", tls.Key,
			"--tls-auth-clients", "no")
	})

	url := func(address string) string {
		return "postgres://app:secret@" + address + "/postgres?sslmode=verify-full&sslrootcert=" + tls.CA
	}
	return []engine{
		{"raftproxy", url(g.After(leader).Listen), tls.CA},
		{"redis", "rediss://" + redis + "?ssl_ca_certs=" + tls.CA, tls.CA},
		{"table", url(postgres.Addr()), tls.CA},
	}, err
}

// page is a kind of request.
type page struct {
	name, path    string
	framework     string // empty for both
	manyAddresses bool   // each client has its own IP address
}

const oneAddress = "192.0.2.1"

var allPages = []page{
	{name: "read", path: "/read"},
	{name: "write", path: "/write"},
	{name: "limit, one address", path: "/limited", framework: "express"},
	{name: "limit, many addresses", path: "/limited", framework: "express", manyAddresses: true},
	{name: "cached page", path: "/page", framework: "django"},
}

// stores compares the requests per second of an application whose stores are in raftproxy, in Redis, or in a table.
func stores(ctx context.Context, t *trial) error {
	const mostClients = 64
	chosen, err := regexp.Compile(pages)
	if err != nil {
		return err
	}
	engines, err := t.startEngines(ctx)
	if err != nil {
		return err
	}

	t.row("FRAMEWORK\tPAGE\tCLIENTS\tRAFTPROXY\tREDIS\tREDIS = 1\tTABLE = 1")
	for framework := range strings.SplitSeq(frameworks, ",") {
		app := django
		if framework == "express" {
			app, err = t.express()
		} else if framework != "django" {
			err = fmt.Errorf("there is no framework %q", framework)
		}
		if err != nil {
			return err
		}

		var sites []*site
		for _, e := range engines {
			s, err := t.startSite(app, e, mostClients)
			if err != nil {
				return fmt.Errorf("%s with %s: %w", framework, e.name, err)
			}
			sites = append(sites, s)
		}

		for _, p := range allPages {
			if cmp.Or(p.framework, framework) != framework || !chosen.MatchString(p.name) {
				continue
			}
			if err := t.compareSites(framework, p, sites); err != nil {
				return fmt.Errorf("%s: %w", framework, err)
			}
		}
	}
	return nil
}

func (t *trial) compareSites(framework string, p page, sites []*site) error {
	if onlySessions := p.framework == ""; !onlySessions {
		sites = sites[:2] // the table holds only sessions
	}

	var requests []func(client int) error
	for _, s := range sites {
		requests = append(requests, func(client int) error {
			address := oneAddress
			if p.manyAddresses {
				address = fmt.Sprint("198.51.100.", client)
			}
			_, err := s.get(p.path, s.cookies[client], address)
			return err
		})
	}

	for _, clients := range []int{1, len(sites[0].cookies)} {
		if p.manyAddresses && clients == 1 {
			continue
		}
		r, err := medianRates(t.rounds, clients, requests...)
		if err != nil {
			return err
		}
		table := ""
		if len(r) > 2 {
			table = fmt.Sprintf("%.2f", r[0]/r[2])
		}
		t.row("%s\t%s\t%d\t%.0f\t%.0f\t%.2f\t%s", framework, p.name, clients, r[0], r[1], r[0]/r[1], table)
	}
	return nil
}
