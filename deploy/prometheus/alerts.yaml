# Alerts for problems that need an operator. The runbook_url of each alert leads to instructions.
# Each group needs its own scrape job, with the name raftproxy, or raftproxy-NAME if there are several groups. In a
# common job, a healthy group would hide a broken one.
groups:
  - name: raftproxy
    rules:
      - alert: RaftproxyDown
        expr: up{job=~"raftproxy(-.+)?"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not respond"
          runbook_url: https://github.com/raftproxy/raftproxy/blob/main/docs/runbooks.md#a-member-is-down
      # A node that does not respond has no raftproxy_ready, so up replaces it.
      - alert: RaftproxyNoSets
        expr: max by (job) (raftproxy_ready or 0 * up{job=~"raftproxy(-.+)?"}) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "no node of {{ $labels.job }} accepts writes"
          runbook_url: https://github.com/raftproxy/raftproxy/blob/main/docs/runbooks.md#no-node-accepts-writes
      - alert: RaftproxyNotReady
        expr: raftproxy_ready == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "the table of {{ $labels.instance }} is not available"
          runbook_url: https://github.com/raftproxy/raftproxy/blob/main/docs/runbooks.md#when-the-table-is-not-ready
      # A node that is still loading its table has not checked PostgreSQL yet, and has no raftproxy_sessions.
      - alert: RaftproxyPostgresDown
        expr: raftproxy_postgres_up == 0 and raftproxy_sessions
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "PostgreSQL behind {{ $labels.instance }} is not accepting connections"
          runbook_url: https://github.com/raftproxy/raftproxy/blob/main/docs/runbooks.md#postgresql-is-not-accepting-connections
      - alert: RaftproxyOutdatedPrimary
        expr: max by (server) (raftproxy_server_role{role="outdated"}) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.server }} accepts writes, and is not the primary"
          description: "Without Patroni, stop this server, and make it a standby. To make it the primary and lose all writes that it lacks, run: raftproxy primary use {{ $labels.server }}"
          runbook_url: https://github.com/raftproxy/raftproxy/blob/main/docs/high-availability.md#an-outdated-primary
      - alert: RaftproxyStandbyUnavailable
        expr: max by (server) (raftproxy_server_role{role=~"behind|unknown|foreign"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.server }} is down, or does not follow the primary"
          runbook_url: https://github.com/raftproxy/raftproxy/blob/main/docs/high-availability.md#which-standbys-get-readers
      - alert: RaftproxyTableDiffers
        expr: raftproxy_table_differs > 0
        labels: {severity: critical}
        annotations:
          summary: "the table of {{ $labels.instance }} differs from the tables of {{ $value }} other members"
          runbook_url: https://github.com/raftproxy/raftproxy/blob/main/docs/runbooks.md#a-table-differs
      - alert: RaftproxySnapshotDamaged
        expr: raftproxy_snapshot_damaged == 1
        labels: {severity: critical}
        annotations:
          summary: "a new snapshot of {{ $labels.instance }} has failed its verification"
          runbook_url: https://github.com/raftproxy/raftproxy/blob/main/docs/runbooks.md#a-snapshot-is-damaged
      - alert: RaftproxyFailoverBlocked
        expr: raftproxy_etcd_writable == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "failover is blocked, because Patroni cannot write through {{ $labels.instance }}"
          runbook_url: https://github.com/raftproxy/raftproxy/blob/main/docs/etcd.md#the-reserve-for-failovers
      - alert: RaftproxyCommitWritesLost
        expr: increase(raftproxy_commits_lost_total[1h]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has lost the raftable writes of committed transactions"
          runbook_url: https://github.com/raftproxy/raftproxy/blob/main/docs/runbooks.md#writes-at-commit-are-overdue-or-lost
      - alert: RaftproxyCommitOvertaken
        expr: increase(raftproxy_commits_taken_over_total[1h]) + increase(raftproxy_commits_late_total[1h]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has logged keys that may differ from their rows"
          runbook_url: https://github.com/raftproxy/raftproxy/blob/main/docs/runbooks.md#keys-may-differ-from-their-rows
      - alert: RaftproxyWritesRefused
        expr: increase(raftproxy_refused_writes_total[5m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has refused writes for lack of capacity"
          description: "Delete keys, or add the quota, memory or disk space that raftproxy status and the log of this node name."
          runbook_url: https://github.com/raftproxy/raftproxy/blob/main/docs/runbooks.md#writes-are-refused-for-lack-of-capacity
      - alert: RaftproxyCachesStarved
        expr: raftproxy_caches_starved == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: other keys leave the caches almost no capacity
          runbook_url: https://github.com/raftproxy/raftproxy/blob/main/docs/operations.md#caches
      - alert: RaftproxyQuotaNearlyUsed
        expr: raftproxy_quota_used_bytes / raftproxy_quota_bytes > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the table uses {{ $value | humanizePercentage }} of its quota"
          runbook_url: https://github.com/raftproxy/raftproxy/blob/main/docs/operations.md#the-quota
      # It fires at once, because a flood of expiring values can take the rest within minutes.
      - alert: RaftproxyMemoryNearlyUsed
        expr: raftproxy_table_memory_used_ratio > 0.8
        labels: {severity: warning}
        annotations:
          summary: "the keys use {{ $value | humanizePercentage }} of the memory that is available for them"
          runbook_url: https://github.com/raftproxy/raftproxy/blob/main/docs/operations.md#memory
      - alert: RaftproxyEtcdQuotaNearlyUsed
        expr: raftproxy_etcd_quota_used_bytes / raftproxy_etcd_quota_bytes > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the keys of the etcd API use {{ $value | humanizePercentage }} of their quota"
          runbook_url: https://github.com/raftproxy/raftproxy/blob/main/docs/etcd.md#the-etcd-quota
      - alert: RaftproxyDiskNearlyFull
        expr: raftproxy_disk_free_bytes < 512 * 1024 * 1024
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanize1024 }}B free for its log; it refuses writes when a snapshot needs the rest"
          runbook_url: https://github.com/raftproxy/raftproxy/blob/main/docs/runbooks.md#a-disk-is-full
      - alert: RaftproxyDiskSlow
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(raftproxy_disk_seconds_bucket{what="log write"}[5m]))) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "writes to the log of {{ $labels.instance }} take {{ $value | humanizeDuration }}"
          runbook_url: https://github.com/raftproxy/raftproxy/blob/main/docs/runbooks.md#a-disk-is-slow
      - alert: RaftproxyClockWrong
        expr: abs(raftproxy_clock_offset_seconds) > 2
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the clock of {{ $labels.instance }} differs from the group's time by {{ $value | humanizeDuration }}"
          runbook_url: https://github.com/raftproxy/raftproxy/blob/main/docs/runbooks.md#a-clock-is-wrong
      # The delay leaves time to restart the nodes one by one.
      - alert: RaftproxyTableRoleDiffers
        expr: raftproxy_table_role_differs > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "table-role of {{ $labels.instance }} differs from that of {{ $value }} other members"
          runbook_url: https://github.com/raftproxy/raftproxy/blob/main/docs/runbooks.md#table-role-differs
      - alert: RaftproxyTableRoleMissing
        expr: raftproxy_table_role_missing == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "PostgreSQL behind {{ $labels.instance }} lacks the role in table-role"
          runbook_url: https://github.com/raftproxy/raftproxy/blob/main/docs/runbooks.md#the-table-role-is-missing
      - alert: RaftproxyClientsFellBack
        expr: raftproxy_sessions_fallen_back > 0
        labels: {severity: warning}
        annotations:
          summary: "clients of {{ $labels.instance }} have fallen back to plain text"
          runbook_url: https://github.com/raftproxy/raftproxy/blob/main/docs/tls.md#clients-fall-back-to-plain-text
      - alert: RaftproxyChannelBindingFails
        expr: increase(raftproxy_channel_binding_failures_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "channel binding fails on {{ $labels.instance }}: clients are refused or fall back to plain text"
          runbook_url: https://github.com/raftproxy/raftproxy/blob/main/docs/tls.md#clients-fall-back-to-plain-text
      - alert: RaftproxyCertificateExpires
        expr: raftproxy_certificate_expires_seconds < time() + 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} needs a certificate ({{ $labels.file }}) that is valid until {{ $value | humanizeTimestamp }}"
          runbook_url: https://github.com/raftproxy/raftproxy/blob/main/docs/tls.md#renew-certificates
      - alert: RaftproxyPatroniCertificateExpires
        expr: min by (server) (raftproxy_patroni_certificate_expires_seconds) < time() + 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "the certificate of Patroni on {{ $labels.server }} is valid until {{ $value | humanizeTimestamp }}"
          runbook_url: https://github.com/raftproxy/raftproxy/blob/main/docs/tls.md#renew-the-certificate-of-patronis-rest-api
