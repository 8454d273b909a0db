package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/raftproxy/raftproxy/internal/testing/downtime"
)

// This file runs the web applications of the stores' tests outside the machines, and visits them.

const (
	storeTools = "/var/cache/raftproxy-stores" // internal/tools/stores.sh fills it
	python     = storeTools + "/python/bin/python"

	createSiteUser = "CREATE ROLE app LOGIN PASSWORD '" + password + "' IN ROLE raftable"
)

// framework has an application, which is one process.
type framework struct {
	name    string
	command func(ctx context.Context, listen string) (*exec.Cmd, error)
}

var frameworks = []framework{
	{"Django", func(ctx context.Context, listen string) (*exec.Cmd, error) {
		root, err := findCheckout()
		cmd := exec.CommandContext(ctx, python, "-m", "gunicorn", "--bind", listen, "--threads", "8",
			"--no-control-socket", "application")
		source := filepath.Join(root, "client/django")
		cmd.Env = []string{"PYTHONPATH=" + source + ":" + source + "/tests", "PYTHONDONTWRITEBYTECODE=1"}
		return cmd, err
	}},
	{"Express", func(ctx context.Context, listen string) (*exec.Cmd, error) {
		application, err := installExpress()
		return exec.CommandContext(ctx, "node", application, listen), err
	}},
}

// installExpress builds the package for Node, and installs it beside a copy of the application, whose path it returns.
var installExpress = sync.OnceValues(func() (string, error) {
	root, err := findCheckout()
	if err != nil {
		return "", err
	}
	const script = `"$1/deploy/stores.sh" "$2" node
		mkdir -p "$2/site/node_modules/raftproxy-stores"
		tar -xf "$2"/*.tgz -C "$2/site/node_modules/raftproxy-stores" --strip-components=1
		cp "$1/client/node/test/application.mjs" "$2/site"
		ln -s "$3/node/node_modules" "$2"`
	to := filepath.Join(*dir, "express")
	return filepath.Join(to, "site/application.mjs"), execute("sh", "-ec", script, "sh", root, to, storeTools)
})

// siteURL returns the URL with which the applications' user reaches the nodes of some machines, in that order.
func (c *cluster) siteURL(through ...*machine) string {
	var hosts []string
	for _, m := range through {
		hosts = append(hosts, fmt.Sprint(m.address(), ":", proxyPort))
	}
	return fmt.Sprintf("postgres://app:%s@%s/postgres?sslmode=verify-full&sslrootcert=%s",
		password, strings.Join(hosts, ","), c.group("server", "ca.crt"))
}

// violator records the violation of a rule.
type violator func(rule, format string, args ...any)

// site is a running application, with the record of its visitors' results.
type site struct {
	name     string
	address  string
	violate  violator
	visitors []*downtime.Client

	logins, logouts, counts atomic.Int64 // the acknowledged ones

	mu   sync.Mutex
	left []session // the sessions that the visitors no longer use
}

// session is an acknowledged login.
type session struct {
	cookie string
	began  time.Time
	ended  bool // its logout was acknowledged
}

// startedSites counts the sites, so that each has its own port and counters.
var startedSites atomic.Int32

// startSite starts an application whose store lists all nodes, beginning with the one on first. It runs until ctx is
// done.
func (c *cluster) startSite(ctx context.Context, f framework, first *machine, violate violator) (*site, error) {
	s := &site{name: f.name, address: fmt.Sprint("127.0.0.1:", 8100+startedSites.Add(1)), violate: violate}
	if err := execute("ip", "link", "set", "lo", "up"); err != nil {
		return nil, err
	}
	cmd, err := f.command(ctx, s.address)
	if err != nil {
		return nil, err
	}
	output, err := os.OpenFile(filepath.Join(c.dir, f.name+".log"), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644)
	if err != nil {
		return nil, err
	}
	defer output.Close()

	cmd.Env = append(cmd.Env, "STORE="+c.siteURL(append([]*machine{first}, c.others(first)...)...))
	cmd.Stdout = output
	cmd.Stderr = output
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true} // gunicorn forks
	cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) }
	if err := cmd.Start(); err != nil {
		return nil, err
	}

	running, ended := context.WithCancel(ctx)
	go func() {
		_ = cmd.Wait()
		ended()
	}()
	err = retry(running, func() error {
		conn, err := net.Dial("tcp", s.address)
		if err != nil {
			return err
		}
		return conn.Close()
	})
	if err != nil {
		return nil, fmt.Errorf("%s does not start, see %s: %w", f.name, output.Name(), err)
	}
	return s, nil
}

// browser opens a connection for each request. On a reused one, it could repeat a request by itself, and count twice.
var browser = &http.Client{Transport: &http.Transport{DisableKeepAlives: true}, Timeout: time.Minute}

// response is the answer of a site that could use its store.
type response struct {
	loggedIn bool // only the pages /read and /write report it
	header   http.Header
	body     string
}

func (s *site) get(ctx context.Context, page, cookie string) (response, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+s.address+page, nil)
	if err != nil {
		return response{}, err
	}
	req.Header.Set("Cookie", cookie)
	resp, err := browser.Do(req)
	if err != nil {
		return response{}, err
	}
	defer func() { _ = resp.Body.Close() }()

	body, err := io.ReadAll(resp.Body)
	if resp.StatusCode != http.StatusOK && resp.StatusCode != http.StatusUnauthorized {
		err = fmt.Errorf("%s: %s returns %s", s.name, page, resp.Status)
	}
	return response{resp.StatusCode == http.StatusOK, resp.Header, string(body)}, err
}

// use requests a page with a session, which must be valid until its logout, and invalid afterwards.
func (s *site) use(ctx context.Context, page string, one session) error {
	r, err := s.get(ctx, page, one.cookie)
	switch {
	case err != nil:
	case one.ended && r.loggedIn:
		s.violate("no logout is undone", "%s accepts the session from %s", s.name, clock(one.began))
	case !one.ended && !r.loggedIn:
		s.violate("no acknowledged login is lost", "%s rejects the session from %s", s.name, clock(one.began))
	}
	return err
}

// checkSessions checks the sessions that the visitors have left. It then forgets the old ones, so that the check stays
// short in a long run.
func (s *site) checkSessions(ctx context.Context) error {
	var left []session
	locked(&s.mu, func() { left = slices.Clone(s.left) })
	old := 0
	for i, one := range left {
		if err := s.use(ctx, "/read", one); err != nil {
			return err
		}
		if time.Since(one.began) > time.Minute {
			old = i + 1
		}
	}
	locked(&s.mu, func() { s.left = s.left[old:] })
	return nil
}

// siteVisitor logs in, uses the session and its own counter, and logs out of every second session.
type siteVisitor struct {
	*site
	session session
	visits  int

	counter  string
	window   string // identifies the rate limit's window
	attempts int
	count    int // the last acknowledged count
}

// addVisitor adds a visitor that pauses between its requests, and repeats a request until it succeeds.
func (s *site) addVisitor(ctx context.Context, working *sync.WaitGroup, pause time.Duration) {
	v := &siteVisitor{site: s, counter: fmt.Sprint(s.address, "-", len(s.visitors))}
	steps := []func(context.Context) error{v.logIn, v.increment, v.write, v.increment, v.finish, v.leave}
	client := &downtime.Client{URL: s.name, Pause: pause}
	s.visitors = append(s.visitors, client)

	next := 0
	working.Go(func() {
		client.Repeat(ctx, func(ctx context.Context) error {
			err := steps[next](ctx)
			if err == nil {
				next = (next + 1) % len(steps)
			}
			return err
		})
	})
}

func (v *siteVisitor) logIn(ctx context.Context) error {
	r, err := v.get(ctx, "/login", "")
	if err != nil {
		return err
	}
	cookie, _, _ := strings.Cut(r.header.Get("Set-Cookie"), ";")
	v.session = session{cookie: cookie, began: time.Now()}
	v.visits++
	v.logins.Add(1)
	return nil
}

func (v *siteVisitor) write(ctx context.Context) error { return v.use(ctx, "/write", v.session) }

// finish logs out, or writes once more.
func (v *siteVisitor) finish(ctx context.Context) error {
	if v.visits%2 == 0 {
		return v.write(ctx)
	}
	if _, err := v.get(ctx, "/logout", v.session.cookie); err != nil {
		return err
	}
	v.session.ended = true
	v.logouts.Add(1)
	return nil
}

// leave checks the session, and leaves it to checkSessions.
func (v *siteVisitor) leave(ctx context.Context) error {
	if err := v.use(ctx, "/read", v.session); err != nil {
		return err
	}
	locked(&v.mu, func() { v.left = append(v.left, v.session) })
	return nil
}

// increment checks that each acknowledged attempt counts, and that no attempt counts twice.
func (v *siteVisitor) increment(ctx context.Context) error {
	v.attempts++
	r, err := v.get(ctx, "/count?key="+v.counter, "")
	if err != nil {
		return err
	}
	if window := r.header.Get("X-RateLimit-Reset"); window != v.window {
		v.window, v.count = window, 0
	}

	count, err := strconv.Atoi(r.body)
	if err != nil || count <= v.count || count > v.attempts {
		v.violate("counters lie between the acknowledged and the attempted sum",
			"%s counts %q after %d, with %d attempts", v.name, r.body, v.count, v.attempts)
	}
	v.count = count
	v.counts.Add(1)
	return nil
}

// sites is the recipe with an application of each framework.
type sites struct {
	*test
	all []*site
}

// startSites starts the applications, which begin with different nodes.
func (t *test) startSites(ctx context.Context) error {
	t.sites = &sites{test: t}
	for i, f := range frameworks {
		s, err := t.startSite(ctx, f, t.machines[i], t.violate)
		if err != nil {
			return err
		}
		t.sites.all = append(t.sites.all, s)
	}
	return nil
}

func (r *sites) start(ctx context.Context) {
	for _, s := range r.all {
		for range 2 {
			s.addVisitor(ctx, &r.working, workPause)
		}
	}
}

// check asks the applications instead of a node, because only they can find their keys.
func (r *sites) check(ctx context.Context, _ *pgx.Conn) (err error) {
	for _, s := range r.all {
		err = errors.Join(err, s.checkSessions(ctx))
	}
	return err
}

// stuck returns an error for each visitor that has had no success since a given time.
func (r *sites) stuck(since time.Time) (err error) {
	for _, s := range r.all {
		for _, v := range s.visitors {
			if v.Success(since).IsZero() {
				err = errors.Join(err, fmt.Errorf("a visitor of %s has no success", s.name))
			}
		}
	}
	return err
}

func (r *sites) results() map[string]int {
	results := make(map[string]int)
	for _, s := range r.all {
		results["logins with "+s.name] = int(s.logins.Load())
		results["logouts with "+s.name] = int(s.logouts.Load())
		results["counted requests with "+s.name] = int(s.counts.Load())
	}
	return results
}
