package main

import (
	"context"
	"flag"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"strings"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
)

var frameworks string

func storeFlags(flags *flag.FlagSet) {
	turnFlags(flags)
	flags.StringVar(&frameworks, "frameworks", "express,django", "the frameworks to measure")
}

// application returns the command of an application that internal/suites/stores tests. It is one process.
type application func(port string) *exec.Cmd

func django(port string) *exec.Cmd {
	cmd := exec.Command(storeTools+"/python/bin/python", "-m", "gunicorn", "--bind", "127.0.0.1:"+port,
		"--threads", "8", "--keep-alive", "600", "--no-control-socket", "--log-level", "warning", "application")
	cmd.Env = []string{"PYTHONPATH=client/django:client/django/tests", "PYTHONDONTWRITEBYTECODE=1"}
	return cmd
}

// express builds the package for Node, and installs it in a temporary directory.
func (t *trial) express() (application, error) {
	dir, err := os.MkdirTemp("", "express")
	if err != nil {
		return nil, err
	}
	t.cleanups = append(t.cleanups, func() error { return os.RemoveAll(dir) })

	const script = `deploy/stores.sh "$1" node
		mkdir -p "$1/site/node_modules/raftproxy-stores"
		tar -xf "$1"/*.tgz -C "$1/site/node_modules/raftproxy-stores" --strip-components=1
		cp client/node/test/application.mjs "$1/site"
		ln -s "$2/node/node_modules" "$1"`
	if out, err := exec.Command("sh", "-ec", script, "sh", dir, storeTools).CombinedOutput(); err != nil {
		return nil, fmt.Errorf("%w: %s", err, out)
	}
	return func(port string) *exec.Cmd {
		return exec.Command("node", dir+"/site/application.mjs", "127.0.0.1:"+port)
	}, nil
}

// site is a running application, with a session for each client.
type site struct {
	url     string
	client  *http.Client
	cookies []string
}

// get requests a page, and returns the cookie that the response sets.
func (s *site) get(page, cookie string) (newCookie string, err error) {
	request, err := http.NewRequest(http.MethodGet, s.url+page, nil)
	if err != nil {
		return "", err
	}
	request.Header.Set("Cookie", cookie)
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
func (t *trial) startSite(app application, engine, store string, clients int) (*site, error) {
	address, err := t.startServer(func(port string) *exec.Cmd {
		cmd := app(port)
		cmd.Env = append(append(os.Environ(), cmd.Env...), "ENGINE="+engine, "STORE="+store)
		return cmd
	})
	if err != nil {
		return nil, err
	}

	s := &site{url: "http://" + address, client: &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: clients}}}
	t.cleanups = append(t.cleanups, func() error { s.client.CloseIdleConnections(); return nil })
	for range clients {
		cookie, err := s.get("/login", "")
		if err != nil {
			return nil, err
		}
		s.cookies = append(s.cookies, cookie)
	}
	return s, nil
}

// stores compares the requests per second of an application whose sessions are in raftproxy, in one Redis without a
// log, or in a table of one PostgreSQL server with fsync. raftproxy is a follower of three nodes.
func stores(ctx context.Context, t *trial) error {
	const mostClients = 64
	durable := pgtest.Options{Config: []string{"fsync = on", "synchronous_commit = on"}}
	g, err := t.start(ctx, group.Options{Nodes: 3, OneServer: true, Postgres: durable})
	if err != nil {
		return err
	}
	leader, err := g.Leader(ctx)
	if err != nil {
		return err
	}
	redis, err := t.startRedis()
	if err != nil {
		return err
	}
	engines := [][2]string{
		{"raftproxy", g.After(leader).URL()}, {"redis", "redis://" + redis}, {"table", leader.Postgres.URL()},
	}

	t.row("FRAMEWORK\tPAGE\tCLIENTS\tRAFTPROXY\tREDIS\tTABLE\tREDIS = 1\tTABLE = 1")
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
			s, err := t.startSite(app, e[0], e[1], mostClients)
			if err != nil {
				return fmt.Errorf("%s with %s: %w", framework, e[0], err)
			}
			sites = append(sites, s)
		}
		if err := t.compareSites(framework, sites); err != nil {
			return fmt.Errorf("%s: %w", framework, err)
		}
	}
	return nil
}

func (t *trial) compareSites(framework string, sites []*site) error {
	for _, page := range []string{"/read", "/write"} {
		var requests []func(client int) error
		for _, s := range sites {
			requests = append(requests, func(client int) error {
				_, err := s.get(page, s.cookies[client])
				return err
			})
		}

		for _, clients := range []int{1, len(sites[0].cookies)} {
			r, err := medianRates(t.rounds, clients, requests...)
			if err != nil {
				return err
			}
			t.row("%s\t%s\t%d\t%.0f\t%.0f\t%.0f\t%.2f\t%.2f", framework, page, clients, r[0], r[1], r[2], r[0]/r[1], r[0]/r[2])
		}
	}
	return nil
}
