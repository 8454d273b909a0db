package main

import (
	"cmp"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/testing/outage"
)

const (
	machines     = 3
	scope        = "test"          // name of Patroni's cluster
	password     = "secret"        // password of all roles
	startLimit   = 3 * time.Minute // until the first primary accepts writes
	recoverLimit = 5 * time.Minute // until a cluster is complete again
)

// timing has the settings of Patroni that determine how long a failover takes, in seconds.
type timing struct {
	TTL          int `json:"ttl"`
	LoopWait     int `json:"loop_wait"`
	RetryTimeout int `json:"retry_timeout"`
}

// options describe a cluster.
type options struct {
	name        string
	subnet      int
	etcd        bool          // Patroni's store is etcd instead of raftproxy
	haproxy     bool          // clients use HAProxy instead of raftproxy; it needs etcd
	https       bool          // Patroni's REST API uses TLS
	nameless    bool          // its certificate names no host
	synchronous bool          // commits wait for a standby
	failsafe    bool          // Patroni's failsafe_mode
	namespace   string        // of Patroni's keys; "": the default
	patience    time.Duration // how long clients wait for a write; 0: usualPatience
	watchdog    bool
	whole       bool // commits never proceed without a standby, and there are PgBouncer and a port for readers
	timing
}

// cluster is a group of machines with PostgreSQL, Patroni and raftproxy.
type cluster struct {
	options
	dir      string
	machines []*machine

	mu   sync.Mutex
	lost map[[2]*machine]int // number of faults that lose the packets from the first machine to the second
}

// startCluster starts the machines, and waits until the first primary accepts writes.
func startCluster(ctx context.Context, binary string, o options) (_ *cluster, err error) {
	c := &cluster{
		options: o,
		dir:     filepath.Join(*dir, strings.ReplaceAll(o.name, " ", "-")),
		lost:    make(map[[2]*machine]int),
	}
	defer func() {
		if err != nil {
			c.close()
		}
	}()
	for _, command := range [][]string{
		{"ip", "link", "add", bridge(o.subnet), "type", "bridge"},
		{"ip", "address", "add", fmt.Sprintf("10.77.%d.254/24", o.subnet), "dev", bridge(o.subnet)},
		{"ip", "link", "set", bridge(o.subnet), "up"},
	} {
		if err := execute(command...); err != nil {
			return nil, err
		}
	}
	for i := range machines {
		m, err := newMachine(c.dir, o.subnet, i+1)
		if err != nil {
			return nil, err
		}
		m.watchdog, err = newWatchdog(ctx, m)
		if err != nil {
			return nil, err
		}
		m.https = o.https
		c.machines = append(c.machines, m)
	}
	if err := c.createCertificate(); err != nil {
		return nil, err
	}
	for _, m := range c.machines {
		for _, other := range c.others(m) {
			if err := m.reach(other, true); err != nil {
				return nil, err
			}
		}
		if err := c.startServices(ctx, m, binary); err != nil {
			return nil, err
		}
	}
	return c, c.prepare(ctx)
}

// startServices starts the store, the proxy and Patroni on a machine.
func (c *cluster) startServices(ctx context.Context, m *machine, binary string) error {
	if c.etcd {
		if err := c.startEtcd(ctx, m); err != nil {
			return err
		}
	}
	if c.haproxy {
		return errors.Join(c.startHAProxy(ctx, m), c.startPatroni(ctx, m))
	}
	if c.whole {
		if err := c.startPgBouncer(ctx, m); err != nil {
			return err
		}
	}
	return errors.Join(c.startRaftproxy(ctx, m, binary), c.startPatroni(ctx, m))
}

// close kills everything on the machines, so that their files can be removed.
func (c *cluster) close() {
	off, cancel := context.WithCancel(context.Background())
	cancel()
	for _, m := range c.machines {
		for _, s := range m.services {
			s.hold()
		}
		m.reset(off, 0)
	}
}

// addresses returns the addresses of all machines with a port.
func (c *cluster) addresses(port int) (all []string) {
	for _, m := range c.machines {
		all = append(all, fmt.Sprintf("%s:%d", m.address(), port))
	}
	return all
}

// others returns the other machines.
func (c *cluster) others(m *machine) []*machine {
	return slices.DeleteFunc(slices.Clone(c.machines), func(other *machine) bool { return other == m })
}

func (c *cluster) startRaftproxy(ctx context.Context, m *machine, binary string) error {
	return m.serve(ctx, "raftproxy", append([]string{binary, "serve"}, c.settings(m, c.machines)...)...)
}

// settings returns the flags of the node on a machine, which routes clients to the given servers.
func (c *cluster) settings(m *machine, servers []*machine) []string {
	var peers []string
	for i, address := range c.addresses(7000) {
		peers = append(peers, fmt.Sprintf("%d=%s", i+1, address))
	}
	var upstream []string
	for _, one := range servers {
		upstream = append(upstream, one.address()+":5432")
	}
	args := []string{
		"--node-id", strconv.Itoa(m.number), "--peers", strings.Join(peers, ","), "--raft-insecure",
		"--data-dir", m.raftDir(), "--listen", fmt.Sprintf("%s:%d", m.address(), proxyPort),
		"--upstream", strings.Join(upstream, ","), "--upstream-password", password,
	}
	entries := 200 // few enough that a restarted member often needs a snapshot
	if c.whole {
		entries = 2000
		args = append(args, "--listen-standby", fmt.Sprint(m.address(), ":", standbyPort))
	}
	args = append(args, "--raft-snapshot-entries", strconv.Itoa(entries), "--raft-log-overhead", strconv.Itoa(entries/10))
	if c.https {
		args = append(args, "--patroni-tls-ca", c.certificate())
	}
	if c.nameless {
		args = append(args, "--patroni-tls", "verify-ca")
	}
	if c.etcd || c.namespace != "" {
		for _, one := range servers {
			args = append(args, "--patroni-api", one.api())
		}
	}
	if c.etcd {
		return args
	}
	return append(args, c.storeSettings(m)...)
}

// storePort is the port of raftproxy's etcd API. It differs from etcd's port, so that both can run during a move.
const storePort = 2389

// storeSettings returns the flags with which a node serves as Patroni's store.
func (c *cluster) storeSettings(m *machine) []string {
	if *local {
		return []string{"--etcd-listen", fmt.Sprint("127.0.0.1:", storePort)}
	}
	return []string{
		"--etcd-listen", fmt.Sprint(m.address(), ":", storePort), "--etcd-tls-cert", c.certificate(),
		"--etcd-tls-key", c.key(), "--etcd-tls-ca", c.certificate(),
	}
}

// object is an object in JSON.
type object = map[string]any

// store returns the section etcd3 of Patroni's configuration, for etcd or for raftproxy.
func (c *cluster) store(etcd bool) object {
	switch {
	case etcd:
		return object{"hosts": c.addresses(2379)}
	case *local:
		return object{"host": fmt.Sprint("127.0.0.1:", storePort)}
	}
	return object{
		"hosts": c.addresses(storePort), "protocol": "https", "cacert": c.certificate(), "cert": c.certificate(),
		"key": c.key(),
	}
}

func (c *cluster) startEtcd(ctx context.Context, m *machine) error {
	var peers []string
	for i, address := range c.addresses(2380) {
		peers = append(peers, fmt.Sprintf("m%d=http://%s", i+1, address))
	}
	client, peer := "http://"+m.address()+":2379", "http://"+m.address()+":2380"
	return m.serve(ctx, "etcd", "etcd", "--name", m.String(), "--data-dir", filepath.Join(m.dir, "etcd"),
		"--listen-client-urls", client,
		"--advertise-client-urls", client, "--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer,
		"--initial-cluster", strings.Join(peers, ","))
}

// startHAProxy starts HAProxy with Patroni's template.
func (c *cluster) startHAProxy(ctx context.Context, m *machine) error {
	var servers []outage.Server
	for _, address := range c.addresses(5432) {
		servers = append(servers, outage.Server{Address: address, Check: 8008})
	}
	file := filepath.Join(m.dir, "haproxy.cfg")
	err := outage.ConfigureHAProxy(file, fmt.Sprintf("%s:%d", m.address(), proxyPort),
		"inter 3s fall 3 rise 2", 2, servers)
	if err != nil {
		return err
	}
	return m.serve(ctx, "haproxy", "haproxy", "-db", "-f", file)
}

// startPgBouncer starts PgBouncer in transaction mode, in front of the machine's node.
func (c *cluster) startPgBouncer(ctx context.Context, m *machine) error {
	file := filepath.Join(m.dir, "pgbouncer.ini")
	text := fmt.Appendf(nil, `[databases]
* = host=%[1]s port=%[2]d user=postgres password=%[3]s
[pgbouncer]
listen_addr = %[1]s
listen_port = %[4]d
unix_socket_dir =
auth_type = any
pool_mode = transaction
server_login_retry = 1
`, m.address(), proxyPort, password, poolerPort)
	if err := os.WriteFile(file, text, 0o644); err != nil {
		return err
	}
	return m.serve(ctx, "pgbouncer", "pgbouncer", file)
}

// startPatroni writes Patroni's configuration, as JSON, which is also YAML, and starts Patroni.
func (c *cluster) startPatroni(ctx context.Context, m *machine) error {
	program, err := pgtest.Program("pg_rewind")
	if err != nil {
		return err
	}
	watchdog := object{"mode": "off"}
	if c.watchdog {
		watchdog = object{"driver": "testing", "device": m.watchdog.device, "mode": "required"}
	}
	api := object{"listen": m.address() + ":8008", "connect_address": m.address() + ":8008"}
	if c.https {
		api["certfile"], api["keyfile"], api["cafile"] = c.apiCertificate(), c.key(), c.certificate()
	}
	login := func(user string) object { return object{"username": user, "password": password} }
	text, err := json.MarshalIndent(object{
		"scope":     scope,
		"name":      m.String(),
		"restapi":   api,
		"namespace": cmp.Or(c.namespace, "/service/"),
		"etcd3":     c.store(c.etcd),
		"watchdog":  watchdog,
		"bootstrap": object{
			"dcs": object{
				"ttl":                     c.TTL,
				"loop_wait":               c.LoopWait,
				"retry_timeout":           c.RetryTimeout,
				"synchronous_mode":        c.synchronous,
				"synchronous_mode_strict": c.whole,
				"failsafe_mode":           c.failsafe || *local, // the primary continues while its raftproxy node is down
				"postgresql": object{
					"use_pg_rewind": true,
					"pg_hba":        accessRules,
					"parameters": object{
						"wal_keep_size":    "128MB",
						"max_wal_size":     "256MB",
						"shared_buffers":   "32MB",
						"log_min_messages": "log",
					},
				},
			},
			"initdb": []any{object{"encoding": "UTF8"}, "data-checksums"},
		},
		"postgresql": object{
			"listen":          m.address() + ":5432",
			"connect_address": m.address() + ":5432",
			"data_dir":        m.dataDir(),
			"basebackup":      []any{object{"checkpoint": "fast"}},
			"bin_dir":         filepath.Dir(program),
			"pgpass":          filepath.Join(m.dir, "pgpass"),
			"authentication": object{
				"superuser":   login("postgres"),
				"replication": login("replicator"),
				"rewind":      login("rewind"),
			},
			"parameters": object{"unix_socket_directories": m.dir},
			// A primary that fails while pg_rewind copies from it leaves a directory from which PostgreSQL cannot start.
			"remove_data_directory_on_rewind_failure": true,
		},
	}, "", "  ") // YAML does not allow tabs
	if err != nil {
		return err
	}
	if err := os.WriteFile(m.patroniConfig(), text, 0o644); err != nil {
		return err
	}
	return m.serve(ctx, "patroni", "patroni", m.patroniConfig())
}

// accessRules are the lines of pg_hba.conf.
var accessRules = []string{
	"local all all trust",
	"host all all all scram-sha-256",
	"host replication replicator all scram-sha-256",
}

const (
	proxyPort   = 6432 // raftproxy or HAProxy
	standbyPort = 6433 // raftproxy, for readers
	poolerPort  = 6434 // PgBouncer, in front of raftproxy
)

// prepare waits for the first primary, and creates the role and the tables.
func (c *cluster) prepare(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, startLimit)
	defer cancel()
	var failed error
	for ctx.Err() == nil {
		for _, m := range c.machines {
			failed = pgtest.Execute(ctx, m.direct(), `
				CREATE ROLE raftproxy LOGIN PASSWORD '`+password+`';
				CREATE TABLE probes (server text);
				CREATE TABLE numbers (client int, n int, PRIMARY KEY (client, n))`)
			if failed == nil {
				return nil
			}
		}
		outage.Sleep(ctx, 100*time.Millisecond)
	}
	return fmt.Errorf("no primary: %w", failed)
}

// member is a member in the response of Patroni's REST API.
type member struct {
	Name, Role, State, Host string
	Tags                    object
}

// members returns the members that Patroni knows.
func (c *cluster) members(ctx context.Context) ([]member, error) {
	var failed error
	for _, m := range c.machines {
		var all struct{ Members []member }
		if err := m.call(ctx, http.MethodGet, "/cluster", nil, &all); err == nil {
			return all.Members, nil
		} else {
			failed = errors.Join(failed, err)
		}
	}
	return nil, failed
}

// apiClient does not verify certificates, because some scenarios let them expire.
var apiClient = &http.Client{
	Transport: &http.Transport{TLSClientConfig: &tls.Config{InsecureSkipVerify: true}},
	Timeout:   30 * time.Second,
}

// withRole returns the machine that has a role according to Patroni.
func (c *cluster) withRole(ctx context.Context, role string) (*machine, error) {
	all, err := c.members(ctx)
	if err != nil {
		return nil, err
	}
	for _, m := range c.machines {
		if slices.ContainsFunc(all, func(one member) bool { return one.Role == role && one.Name == m.String() }) {
			return m, nil
		}
	}
	return nil, fmt.Errorf("there is no %s", role)
}

// incomplete returns the reason why Patroni does not consider the cluster complete.
func (c *cluster) incomplete(ctx context.Context) error {
	all, err := c.members(ctx)
	if err != nil {
		return err
	}
	var roles []string
	for _, m := range all {
		if m.State == "running" || m.State == "streaming" {
			roles = append(roles, m.Role)
		}
	}
	want := []string{"leader", "replica", "replica"}
	if c.synchronous {
		want[2] = "sync_standby"
	}
	slices.Sort(roles)
	if slices.Equal(roles, want) {
		return nil
	}
	return fmt.Errorf("the members are %+v", all)
}

// awaitRecovery waits until Patroni considers the cluster complete, and these clients can write.
func (c *cluster) awaitRecovery(ctx context.Context, clients []*client) error {
	for began := time.Now(); ; outage.Sleep(ctx, 200*time.Millisecond) {
		err := c.incomplete(ctx)
		for _, one := range clients {
			if one.Success(began).IsZero() {
				err = errors.Join(err, fmt.Errorf("%v has no success", one))
			}
		}
		if err == nil || ctx.Err() != nil {
			return ctx.Err()
		}
		if time.Since(began) > recoverLimit {
			return fmt.Errorf("%s: no recovery within %v: %w", c.name, recoverLimit, err)
		}
	}
}
