package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/sys/child"
	"github.com/raftproxy/raftproxy/internal/testing/downtime"
)

var writers int

func primaryFlags(flags *flag.FlagSet) {
	flags.IntVar(&writers, "clients", 3, "how many clients write through each proxy")
}

// way is a proxy through which clients reach the primary, with its results.
type way struct {
	name    string
	urls    []string           // clients take turns
	clients []*downtime.Client // the clients of all rounds
	delays  []time.Duration
}

// primary measures how soon clients can write again after the primary was killed and a standby promoted: through
// raftproxy, and through HAProxy with the settings that Patroni documents and with faster ones. All of them are
// measured during the same failovers. Times are relative to the first write that the new primary accepts over a direct
// connection.
func primary(ctx context.Context, t *trial) error {
	g, err := t.start(ctx, group.Options{Nodes: 3, Replicas: true})
	if err != nil {
		return err
	}
	if err := g.FollowNodes(ctx); err != nil {
		return err
	}

	ways := []*way{{name: "raftproxy"}}
	for _, n := range g.Nodes() {
		ways[0].urls = append(ways[0].urls, n.URL())
	}
	for _, h := range []struct {
		name, checks string
		retries      int
	}{
		{"HAProxy, Patroni's template", "inter 3s fall 3 rise 2", 2},
		{"HAProxy, fast checks", "inter 500ms fall 1 rise 1", 0},
	} {
		url, stop, err := startHAProxy(g, h.checks, h.retries)
		if err != nil {
			return err
		}
		defer stop()
		ways = append(ways, &way{name: h.name + ": " + h.checks, urls: []string{url}})
	}

	if err := pgtest.Execute(ctx, ways[0].urls[0], "CREATE TABLE writes (n int)"); err != nil {
		return err
	}
	time.Sleep(haproxySettles)
	for round := range t.rounds {
		if err := replacePrimary(ctx, g, ways); err != nil {
			return fmt.Errorf("round %d: %w", round, err)
		}
	}

	t.row("ACCESS\tFASTEST\tMEDIAN\tSLOWEST\tERRORS PER CLIENT AND FAILOVER")
	for _, w := range ways {
		var all []string
		for kind, n := range downtime.Errors(w.clients) {
			all = append(all, fmt.Sprintf("%s: %.1f", kind, float64(n)/float64(len(w.clients))))
		}
		slices.Sort(all)
		t.row("%s\t%s\t%s", w.name, percentiles(w.delays, 0, 50, 100), strings.Join(all, ", "))
	}
	return nil
}

// haproxySettles is the time that HAProxy needs after its start to detect the standbys.
const haproxySettles = 10 * time.Second

// replacePrimary kills the primary while clients write through all proxies, promotes a standby, and waits until all
// clients can write again.
func replacePrimary(ctx context.Context, g *group.Group, ways []*way) error {
	old := g.Primary(ctx)
	if old == nil {
		return errors.New("there is no primary")
	}
	next := g.After(old)

	writing, stop := context.WithCancel(ctx)
	var working sync.WaitGroup
	defer working.Wait()
	defer stop()

	current := make([][]*downtime.Client, len(ways))
	for i, w := range ways {
		for n := range writers {
			c := &downtime.Client{URL: w.urls[n%len(w.urls)], Pause: 5 * time.Millisecond, Retry: 10 * time.Millisecond}
			current[i] = append(current[i], c)
			working.Go(func() {
				c.Run(writing, func(ctx context.Context, conn *pgx.Conn) error {
					_, err := conn.Exec(ctx, "INSERT INTO writes VALUES (1)")
					return err
				})
			})
		}
		w.clients = append(w.clients, current[i]...)
	}

	if _, err := downtime.Await(ctx, slices.Concat(current...), time.Now()); err != nil {
		return err
	}

	time.Sleep(2 * time.Second) // the standbys catch up, and checks settle
	if err := old.Postgres.Kill(); err != nil {
		return err
	}
	killed := time.Now()

	promoted := make(chan error, 1)
	go func() { promoted <- next.Postgres.Promote() }()
	for pgtest.Execute(ctx, next.Postgres.URL(), "INSERT INTO writes VALUES (2)") != nil {
		time.Sleep(time.Millisecond)
	}
	began := time.Now()
	if err := <-promoted; err != nil {
		return err
	}

	for i, w := range ways {
		ended, err := downtime.Await(ctx, current[i], killed)
		if err != nil {
			return fmt.Errorf("%s: %w", w.name, err)
		}
		for _, at := range ended {
			w.delays = append(w.delays, max(0, at.Sub(began)))
		}
	}

	stop()
	working.Wait()
	return old.Rejoin(ctx, next)
}

// startHAProxy starts HAProxy for the servers. Its health checks use an imitation of Patroni's REST API.
func startHAProxy(g *group.Group, checks string, retries int) (url string, stop func(), err error) {
	port, err := pgtest.FreePort()
	if err != nil {
		return "", nil, err
	}

	var servers []downtime.Server
	for _, n := range g.Nodes() {
		l, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			return "", nil, err
		}
		go func() { _ = http.Serve(l, patroni(n)) }()
		servers = append(servers, downtime.Server{Address: n.Postgres.Addr(), Check: l.Addr().(*net.TCPAddr).Port})
	}

	file := filepath.Join(g.Dir(), fmt.Sprintf("haproxy-%d.cfg", port))
	listen := fmt.Sprintf("127.0.0.1:%d", port)
	if err := downtime.ConfigureHAProxy(file, listen, checks, retries, servers); err != nil {
		return "", nil, err
	}

	cmd := exec.Command("haproxy", "-db", "-q", "-f", file)
	cmd.Stderr = os.Stderr
	p, err := child.Start(cmd, syscall.SIGKILL)
	if err != nil {
		return "", nil, err
	}
	return pgtest.URL(listen, g.Nodes()[0].Postgres.Password()), func() { _ = p.Kill() }, nil
}

// patroni answers 200 if the node's server is a primary.
func patroni(n *group.Node) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		ctx, cancel := context.WithTimeout(r.Context(), time.Second)
		defer cancel()
		recovering := true
		if conn, err := pgx.Connect(ctx, n.Postgres.URL()); err == nil {
			_ = conn.QueryRow(ctx, "SELECT pg_is_in_recovery()").Scan(&recovering)
			_ = conn.Close(ctx)
		}
		if recovering {
			w.WriteHeader(http.StatusServiceUnavailable)
		}
	})
}
