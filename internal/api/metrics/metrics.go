// Package metrics exports the metrics of a node to Prometheus. It only reads the state of the node's components.
package metrics

import (
	"cmp"
	"net/http"
	"strconv"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"github.com/raftproxy/raftproxy/cluster"
	"github.com/raftproxy/raftproxy/internal/postgres/primary"
	"github.com/raftproxy/raftproxy/internal/sqlstate"
	"github.com/raftproxy/raftproxy/proxy"
)

// State is the state of a node. Table, Proxy and Certificates are nil while the node is starting.
type State struct {
	PostgresUp   bool // PostgreSQL accepts clients
	Table        *cluster.Status
	Proxy        *proxy.Counts
	Certificates map[string]time.Time // expiry times of the node's and the servers' certificates, by file or server
	Servers      []primary.Status     // the PostgreSQL servers if upstream names several
	EtcdUsage    int64                // size of the keys of etcd's API
	EtcdQuota    int64                // quota for these keys; 0 if the API is off
	EtcdBlocked  bool                 // even small writes of that API fail

	TableRoleDiffers int  // number of members whose table-role differs from this node's
	TableRoleMissing bool // PostgreSQL lacks the role in table-role
}

// Metrics holds the metrics of one node. It is the Observer of the node's proxy.
type Metrics struct {
	registry *prometheus.Registry
	calls    *prometheus.HistogramVec
	failures *prometheus.CounterVec
	turns    turns
	log      *prometheus.HistogramVec
}

var _ proxy.Observer = (*Metrics)(nil)

// New returns the metrics of a node with a version of the program. It calls state at each scrape.
func New(version string, state func() State) *Metrics {
	m := &Metrics{
		registry: prometheus.NewRegistry(),
		calls: prometheus.NewHistogramVec(prometheus.HistogramOpts{
			Name: "raftproxy_call_seconds",
			Help: "Time that writes of one or more keys (set) and linearizable reads (sync) waited for the group, " +
				"over all interfaces.",
			Buckets: prometheus.ExponentialBuckets(0.0005, 2, 16), // up to 16 s; the default of set-timeout is 5 s
		}, []string{"call"}),
		failures: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "raftproxy_errors_total",
			Help: "Errors that raftproxy itself returned to clients, over all interfaces, by SQLSTATE.",
		}, []string{"sqlstate"}),
		log: prometheus.NewHistogramVec(prometheus.HistogramOpts{
			Name:    "raftproxy_disk_seconds",
			Help:    "Duration of disk operations: log write with fsync, snapshot save, snapshot restore.",
			Buckets: prometheus.ExponentialBuckets(0.0001, 2, 18),
		}, []string{"what"}),
	}

	m.registry.MustRegister(m.calls, m.failures, &m.turns, m.log, collector{version, state},
		collectors.NewGoCollector(), collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}))

	// Initialize all series to 0. If a series only appeared with its first event, increase() and rate() would miss that
	// event.
	for _, state := range sqlstate.All {
		m.failures.WithLabelValues(state)
	}
	for _, what := range []cluster.Observed{
		cluster.Setting, cluster.Syncing, cluster.LogWrite, cluster.SnapshotSave, cluster.SnapshotRestore,
	} {
		m.histogram(what)
	}
	return m
}

// Handler returns a handler that serves the metrics.
func (m *Metrics) Handler() http.Handler {
	return promhttp.HandlerFor(m.registry, promhttp.HandlerOpts{})
}

// Failed implements proxy.Observer.
func (m *Metrics) Failed(state string) { m.failures.WithLabelValues(state).Inc() }

// Turn implements proxy.Observer.
func (m *Metrics) Turn(took time.Duration) { m.turns.add(took) }

// Took records the duration of an operation. It is used as cluster.Config.Observe.
func (m *Metrics) Took(what cluster.Observed, took time.Duration) {
	m.histogram(what).Observe(took.Seconds())
}

func (m *Metrics) histogram(what cluster.Observed) prometheus.Observer {
	of := m.log
	if what == cluster.Setting || what == cluster.Syncing {
		of = m.calls
	}
	return of.WithLabelValues(string(what))
}

// collector reads the state of the node at each scrape.
type collector struct {
	version string
	state   func() State
}

// Describe implements prometheus.Collector. It describes nothing, since the series depend on the members of the group.
func (collector) Describe(chan<- *prometheus.Desc) {}

// Collect implements prometheus.Collector.
func (c collector) Collect(out chan<- prometheus.Metric) {
	// put emits one metric. The metric is a counter if its name ends in _total, and a gauge otherwise. labels holds
	// alternating label names and values.
	put := func(name, help string, value float64, labels ...string) {
		kind := prometheus.GaugeValue
		pairs := prometheus.Labels{}
		if strings.HasSuffix(name, "_total") {
			kind = prometheus.CounterValue
		}
		for i := 0; i < len(labels); i += 2 {
			pairs[labels[i]] = labels[i+1]
		}
		out <- prometheus.MustNewConstMetric(prometheus.NewDesc("raftproxy_"+name, help, nil, pairs), kind, value)
	}

	now := c.state()
	put("info", "The program's version.", 1, "version", c.version)
	put("postgres_up", "1 if PostgreSQL is up, even if it has reached its connection limit.", boolValue(now.PostgresUp))

	for _, s := range now.Servers {
		for _, role := range primary.AllRoles {
			put("server_role", "1 if the PostgreSQL server has this role. Only reported if upstream names several servers.",
				boolValue(s.Role == role), "server", s.Address, "role", string(role))
		}
		put("server_timeline", "Timeline of the server.", float64(s.Timeline), "server", s.Address)
		if !s.PatroniExpires.IsZero() {
			put("patroni_certificate_expires_seconds", "Expiry time of the certificate of the server's Patroni, as Unix time.",
				float64(s.PatroniExpires.Unix()), "server", s.Address)
		}
		if s.Lag != nil {
			put("server_lag_bytes", "WAL that the standby has not replayed yet.", float64(*s.Lag), "server", s.Address)
		}
	}

	for file, end := range now.Certificates {
		put("certificate_expires_seconds",
			"Expiry time of the certificate in use from the file, or of the verified chain of PostgreSQL at an address, "+
				"as Unix time.",
			float64(end.Unix()), "file", file)
	}

	if p := now.Proxy; p != nil {
		put("sessions", "Client sessions.", float64(p.Sessions))
		put("sessions_unencrypted", "Client sessions over TCP without TLS.", float64(p.Encryption.Unencrypted))
		put("sessions_fallen_back", "Client sessions that have fallen back to plain text after channel binding failed.",
			float64(p.Encryption.FellBack))
		put("channel_binding_failures_total", "Logins that failed because PostgreSQL's certificate differs from the node's.",
			float64(p.Encryption.BindingFailures))
		put("table_sent_bytes_total",
			"Keys and values that PostgreSQL has received with statements, for lists and for gets with computed keys.",
			float64(p.TableBytes))
		put("session_memory_bytes", "Memory that sessions use for large messages, rows and values.", float64(p.Memory))

		for class, count := range map[string]uint64{
			"forwarded": p.Forwarded,
			"rewritten": p.Rewritten,
			"answered":  p.Answered,
		} {
			put("statements_total",
				"Client statements: forwarded unchanged, rewritten with values from the table, or answered without PostgreSQL.",
				float64(count), "class", class)
		}

		put("gets_total", "Gets in SQL from the local replica.", float64(p.Gets))
		put("plans_total", "Query strings with calls that were parsed because they were not in the cache.", float64(p.Plans))
		put("denied_changes_total", "Changes and locks that an access rule has denied.", float64(p.Denied))
	}

	s := now.Table
	put("ready", "1 if the table accepts reads and writes.", boolValue(s != nil && s.Ready))
	if s == nil {
		return
	}

	put("leader", "1 if this member is the leader.", boolValue(s.Leader == s.Number))
	put("leader_number", "Number of the leader, 0 if none is known.", float64(s.Leader))
	put("term", "Current Raft term.", float64(s.Term))
	put("applied_index", "Index of the last log entry that this replica has applied.", float64(s.AppliedIndex))
	if s.CommitLag != nil {
		put("commit_lag", "Committed log entries that this replica has not applied, as far as this member knows.",
			float64(*s.CommitLag))
	}

	put("revision", "Revision of the table, which increases with each change.", float64(s.Revision))
	put("keys", "Keys in the table.", float64(s.Keys))
	put("quota_used_bytes", "Used part of the quota.", float64(s.Usage))
	put("quota_bytes", "The quota of the group.", float64(s.Quota))
	put("table_memory_used_ratio", "Used fraction of the memory for keys, on the member that has the least.", s.MemoryUsed)

	if now.EtcdQuota != 0 {
		put("etcd_quota_used_bytes", "Amount of the etcd API's quota that is in use, if the API is enabled.",
			float64(now.EtcdUsage))
		put("etcd_quota_bytes", "The quota of the group for the keys of the etcd API.", float64(now.EtcdQuota))
		put("etcd_writable", "1 if the etcd API of this node accepts small writes, which Patroni needs for a failover.",
			boolValue(!now.EtcdBlocked))
	}

	put("sets_in_flight", "Writes on this node that are waiting for the group.", float64(s.InFlight))
	put("commits_pending", "Committed transactions whose raftable_on_commit() writes this node is trying to apply.",
		float64(s.PendingCommits))
	put("commits_overdue", "Pending commits whose clients have stopped waiting.", float64(s.OverdueCommits))
	put("commits_lost_total", "Committed transactions whose raftable_on_commit() writes have failed permanently.",
		float64(s.LostCommits))
	put("commits_taken_over_total", "Commits that this node has stopped waiting for, because they were stuck or their "+
		"node had failed. Their keys may be stale.", float64(s.TakenOverCommits))
	put("commits_late_total", "Committed transactions whose writes this node has applied after their turn.",
		float64(s.LateCommits))
	put("refused_writes_total", "Calls that this node has refused for lack of quota, memory or disk space, "+
		"over all interfaces.", float64(s.RefusedWrites))
	put("evictions_total", "Cached values that this node has evicted as the leader. Add up all nodes.",
		float64(s.Evictions))
	put("caches_starved", "1 if other keys leave the caches almost no capacity.", boolValue(s.CachesStarved))

	put("clock_offset_seconds", "How far this node's clock is ahead of the other voters' clocks. 0 if they are unknown.",
		*cmp.Or(s.ClockOffset, new(0.0)))
	put("disk_free_bytes", "Free space on the disk that holds the Raft log.", float64(s.DiskFree))
	put("log_bytes", "Size of the log since the last snapshot.", float64(s.LogBytes))
	put("shared_memory_bytes", "Shared memory that the table uses.", float64(s.ShmBytes))
	put("table_differs", "Members whose table differed from the table of this member at the same index. "+
		"Any value but 0 is an error.", float64(len(s.Differs)))
	put("table_role_differs", "Members whose setting table-role differs from this node's.", float64(now.TableRoleDiffers))
	put("table_role_missing", "1 if PostgreSQL lacked the role in table-role at the last check.",
		boolValue(now.TableRoleMissing))
	put("snapshot_damaged", "1 if the last new snapshot has failed its verification.",
		boolValue(s.SnapshotFault != "" && s.SnapshotFault != cluster.TableUnsaved))
	put("leader_changes_total", "Leader changes that this member has seen since its first leader.",
		float64(s.LeaderChanges))

	for _, m := range s.Members {
		if m.Self || m.Expected {
			continue
		}

		number := strconv.FormatUint(m.Number, 10)
		put("member_reachable", "1 if this node has a connection to the member.", boolValue(m.Reachable), "member", number)
		put("member_round_trip_seconds", "Round-trip time to the member.", m.Traffic.RoundTrip.Seconds(), "member", number)
		put("member_sent_bytes_total", "Bytes sent to the member on all connections, without the headers of TCP and IP.",
			float64(m.Traffic.Sent), "member", number)
		put("member_received_bytes_total",
			"Bytes received from the member on all connections, without the headers of TCP and IP.",
			float64(m.Traffic.Received), "member", number)
		put("member_sent_messages_total", "Raft messages sent to the member.",
			float64(m.Traffic.SentMessages), "member", number)
		put("member_received_messages_total", "Raft messages received from the member.",
			float64(m.Traffic.ReceivedMessages), "member", number)
		put("member_lost_messages_total", "Raft messages that could not be sent to the member.",
			float64(m.Traffic.LostMessages), "member", number)
	}
}

func boolValue(b bool) float64 {
	if b {
		return 1
	}
	return 0
}
