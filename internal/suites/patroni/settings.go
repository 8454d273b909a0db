package main

import (
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"strings"

	"github.com/raftproxy/raftproxy/internal/install"
	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
)

// This file has all differences from the manual's settings, which init writes, except for the paths in localize and the
// passwords in initGroup.
// A setting that is better than the manual's could hide a fault, so each difference says why it cannot.

// settings returns the flags of the node on a machine, which routes clients to the given servers. Flags and the keys
// of the manual's file are the same settings.
func (c *cluster) settings(m *machine, servers []*machine) []string {
	settings := c.parse(m, install.NodeSettings)

	// The machines share /run, so the admin endpoint listens on loopback instead of its socket.
	delete(settings, "admin")

	// These are the manual's lists, unless a scenario omits a server or uses HTTPS.
	var upstream, apis []any
	for _, one := range servers {
		upstream = append(upstream, one.address()+":5432")
		apis = append(apis, one.api())
	}
	settings["upstream"] = upstream
	settings["patroni-api"] = apis
	if c.discovers { // the node knows less than with the manual's settings
		delete(settings, "patroni-api")
	}

	// "Replace HAProxy" in docs/patroni.md has these two.
	if c.https {
		settings["patroni-tls-ca"] = c.apiCA()
	}
	if c.nameless {
		settings["patroni-tls"] = "verify-ca"
	}

	// Frequent snapshots only add work: a restarted member often needs one, and the others still catch up from the log.
	entries := 200
	if c.whole {
		entries = 2000
		settings["listen-standby"] = fmt.Sprint("0.0.0.0:", standbyPort) // only the readers use it
	}
	settings["raft-snapshot-entries"] = entries
	settings["raft-log-overhead"] = entries / 10

	args := without(flags(settings), "--etcd-")
	if c.etcd { // the state before "Replace etcd"
		return args
	}
	return append(args, c.storeSettings(m)...)
}

// storeSettings returns the flags with which a node serves as Patroni's store.
func (c *cluster) storeSettings(m *machine) []string {
	if *local { // another setup, which only runs on request
		return []string{"--etcd-listen", fmt.Sprint("127.0.0.1:", storePort)}
	}
	settings := c.parse(m, install.NodeSettings)
	maps.DeleteFunc(settings, func(name string, _ any) bool { return !strings.HasPrefix(name, "etcd-") })
	return flags(settings)
}

// flags converts a node's settings to pairs of a flag and its value.
func flags(settings object) (args []string) {
	for _, name := range slices.Sorted(maps.Keys(settings)) {
		var values []string
		switch value := settings[name].(type) {
		case []any:
			for _, one := range value {
				values = append(values, fmt.Sprint(one))
			}
		case map[any]any: // peers
			for number, address := range value {
				values = append(values, fmt.Sprint(number, "=", address))
			}
			slices.Sort(values)
		default:
			values = append(values, fmt.Sprint(value))
		}
		args = append(args, "--"+name, strings.Join(values, ","))
	}
	return args
}

// without returns the pairs of a flag and its value, except for the flags that begin with one of the prefixes.
func without(args []string, prefixes ...string) (kept []string) {
	for pair := range slices.Chunk(args, 2) {
		if !slices.ContainsFunc(prefixes, func(prefix string) bool { return strings.HasPrefix(pair[0], prefix) }) {
			kept = append(kept, pair...)
		}
	}
	return kept
}

// store returns the section etcd3 of Patroni's configuration, for etcd or for raftproxy.
func (c *cluster) store(m *machine, etcd bool) object {
	switch {
	case etcd:
		return object{"hosts": c.addresses(2379)}
	case *local:
		return object{"host": fmt.Sprint("127.0.0.1:", storePort)}
	}
	return section(c.parse(m, install.PatroniSettings), "etcd3")
}

// patroniSettings returns the configuration of the Patroni on a machine.
func (c *cluster) patroniSettings(m *machine) (object, error) {
	program, err := pgtest.Program("pg_rewind")
	if err != nil {
		return nil, err
	}
	settings := c.parse(m, install.PatroniSettings)
	server := section(settings, "postgresql")
	dynamic := section(settings, "bootstrap", "dcs")

	// These only name things.
	settings["scope"] = scope
	settings["name"] = m.String()
	server["bin_dir"] = filepath.Dir(program)

	// The program inspects the servers directly, from the bridge. The machines still depend on their own lines.
	shared := section(dynamic, "postgresql")
	rules, _ := shared["pg_hba"].([]any)
	shared["pg_hba"] = append(rules, fmt.Sprintf("host all all 10.77.%d.254/32 scram-sha-256", c.subnet))

	// A scenario changes these to test another setup.
	settings["etcd3"] = c.store(m, c.etcd)
	if c.namespace != "" {
		settings["namespace"] = c.namespace
	}
	if c.https {
		maps.Copy(section(settings, "restapi"),
			object{"certfile": c.apiCertificate(), "keyfile": c.apiKey(), "cafile": c.apiCA()})
	}

	// The installation ends with the advice to set up a watchdog. The scenarios have none, so they do not depend on it,
	// and Patroni must not find the device of the host.
	settings["watchdog"] = object{"mode": "off"}
	if c.watchdog {
		settings["watchdog"] = object{"driver": "testing", "device": m.watchdog.device, "mode": "required"}
	}

	// A short ttl leaves raftproxy less time to renew a lease, and to close an old primary. A short loop_wait reveals a
	// dead Patroni sooner, so the stalls have Patroni's default timing, and "long-ttl" has a late failover.
	dynamic["ttl"] = c.TTL
	dynamic["loop_wait"] = c.LoopWait
	dynamic["retry_timeout"] = c.RetryTimeout

	// Many existing clusters lack these two protections. Without them, a wrong decision loses rows, and an outage of
	// the store demotes the primary, so faults show sooner.
	if !c.synchronous {
		dynamic["synchronous_mode"] = false
	}
	if c.etcd || (c.demotes && !*local) { // with -local, each restart of the primary's node would demote it
		dynamic["failsafe_mode"] = false
	}

	// The random faults must lose no row, and the installation names this setting for that purpose. The scenarios run
	// without it.
	if c.whole {
		dynamic["synchronous_mode_strict"] = true
	}

	// These save memory and disk space, and shorten the logs. No decision of raftproxy depends on them, and Patroni's
	// slots retain the WAL that a standby needs.
	maps.Copy(section(server, "parameters"),
		object{"shared_buffers": "32MB", "max_wal_size": "256MB", "log_min_messages": "log"})
	return settings, nil
}

// poolerSettings returns the configuration of the PgBouncer on a machine, which connects to a port of that machine.
func (c *cluster) poolerSettings(m *machine, serverPort int) string {
	// The node and the pooler exchange their ports, so that the node has the same port in all setups.
	text := strings.NewReplacer(
		"port=6434", fmt.Sprint("port=", serverPort),
		"listen_port = 6432", fmt.Sprint("listen_port = ", poolerPort),
	).Replace(c.localize(m, c.manual.pooler))

	// The machines share /tmp, and no client uses the socket.
	return text + "unix_socket_dir =\n"
}
