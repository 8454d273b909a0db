# promtool test rules deploy/prometheus/alerts_test.yaml
rule_files: [alerts.yaml]
evaluation_interval: 30s
tests:
  - interval: 30s
    input_series:
      - series: up{job="raftproxy", instance="a"}
        values: 1x4 0x10
      - series: raftproxy_ready{instance="a"}
        values: 1x4 0x10
      - series: raftproxy_postgres_up{instance="a"}
        values: 1x4 0x10
      - series: raftproxy_sessions{instance="a"}
        values: 0x14
      - series: raftproxy_postgres_up{instance="starting"}
        values: 0x14
      - series: raftproxy_server_role{instance="a", server="10.0.0.2:5432", role="behind"}
        values: 1x10
      - series: raftproxy_server_role{instance="a", server="10.0.0.1:5432", role="outdated"}
        values: 0x4 1x10
      - series: raftproxy_table_differs{instance="a"}
        values: 0x4 2x10
      - series: raftproxy_snapshot_damaged{instance="a"}
        values: 0x4 1x10
      - series: raftproxy_etcd_writable{instance="a"}
        values: 1x4 0x10
      - series: raftproxy_commits_lost_total{instance="a"}
        values: 0x4 1x10
      - series: raftproxy_commits_taken_over_total{instance="a"}
        values: 0x4 1x10
      - series: raftproxy_commits_late_total{instance="a"}
        values: 0x14
      - series: raftproxy_refused_writes_total{instance="a"}
        values: 0x4 27x20
      - series: raftproxy_caches_starved{instance="a"}
        values: 0x4 1x20
      - series: raftproxy_quota_used_bytes{instance="a"}
        values: 50x4 90x20
      - series: raftproxy_table_memory_used_ratio{instance="a"}
        values: 0.5x4 0.85x20
      - series: raftproxy_quota_bytes{instance="a"}
        values: 100x30
      - series: raftproxy_etcd_quota_used_bytes{instance="a"}
        values: 50x4 90x20
      - series: raftproxy_etcd_quota_bytes{instance="a"}
        values: 100x30
      - series: raftproxy_disk_free_bytes{instance="a"}
        values: 1e9x4 268435456x10
      - series: raftproxy_certificate_expires_seconds{instance="a", file="member.crt"}
        values: 864000x20
      - series: raftproxy_patroni_certificate_expires_seconds{instance="a", server="10.0.0.1:5432"}
        values: 864000x20
      - series: raftproxy_patroni_certificate_expires_seconds{instance="a", server="10.0.0.2:5432"}
        values: 1296000x20
      - series: raftproxy_disk_seconds_bucket{what="log write", instance="a", le="0.5"}
        values: 0x60
      - series: raftproxy_disk_seconds_bucket{what="log write", instance="a", le="1"}
        values: 0+30x60
      - series: raftproxy_disk_seconds_bucket{what="log write", instance="a", le="+Inf"}
        values: 0+30x60
    alert_rule_test:
      - {eval_time: 8m, alertname: RaftproxyDiskSlow, exp_alerts: []}
      - eval_time: 20m
        alertname: RaftproxyDiskSlow
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations: {summary: writes to the log of a take 995ms, runbook_url: https://github.com/raftproxy/raftproxy/blob/main/docs/runbooks.md#a-disk-is-slow}
      - {eval_time: 2m, alertname: RaftproxyCommitWritesLost, exp_alerts: []}
      - eval_time: 4m
        alertname: RaftproxyCommitWritesLost
        exp_alerts:
          - exp_labels: {severity: critical, instance: a}
            exp_annotations: {summary: a has lost the raftable writes of committed transactions, runbook_url: https://github.com/raftproxy/raftproxy/blob/main/docs/runbooks.md#writes-at-commit-are-overdue-or-lost}
      - {eval_time: 2m, alertname: RaftproxyCommitOvertaken, exp_alerts: []}
      - eval_time: 4m
        alertname: RaftproxyCommitOvertaken
        exp_alerts:
          - exp_labels: {severity: critical, instance: a}
            exp_annotations: {summary: a has logged keys that may differ from their rows, runbook_url: https://github.com/raftproxy/raftproxy/blob/main/docs/runbooks.md#keys-may-differ-from-their-rows}
      - {eval_time: 2m, alertname: RaftproxyDown, exp_alerts: []}
      - eval_time: 4m
        alertname: RaftproxyDown
        exp_alerts:
          - exp_labels: {severity: warning, job: raftproxy, instance: a}
            exp_annotations: {summary: a does not respond, runbook_url: https://github.com/raftproxy/raftproxy/blob/main/docs/runbooks.md#a-member-is-down}
      - eval_time: 6m
        alertname: RaftproxyNotReady
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations: {summary: the table of a is not available, runbook_url: https://github.com/raftproxy/raftproxy/blob/main/docs/runbooks.md#when-the-table-is-not-ready}
      - eval_time: 4m
        alertname: RaftproxyPostgresDown
        exp_alerts:
          - exp_labels: {severity: critical, instance: a}
            exp_annotations: {summary: PostgreSQL behind a is not accepting connections, runbook_url: https://github.com/raftproxy/raftproxy/blob/main/docs/runbooks.md#postgresql-is-not-accepting-connections}
      - {eval_time: 3m, alertname: RaftproxyOutdatedPrimary, exp_alerts: []}
      - eval_time: 4m
        alertname: RaftproxyOutdatedPrimary
        exp_alerts:
          - exp_labels: {severity: critical, server: "10.0.0.1:5432"}
            exp_annotations: {summary: "10.0.0.1:5432 accepts writes, and is not the primary", description: "Without Patroni, stop this server, and make it a standby. To make it the primary and lose all writes that it lacks, run: raftproxy primary use 10.0.0.1:5432", runbook_url: https://github.com/raftproxy/raftproxy/blob/main/docs/high-availability.md#an-outdated-primary}
      - {eval_time: 4m, alertname: RaftproxyStandbyUnavailable, exp_alerts: []}
      - eval_time: 6m
        alertname: RaftproxyStandbyUnavailable
        exp_alerts:
          - exp_labels: {severity: warning, server: "10.0.0.2:5432"}
            exp_annotations: {summary: "10.0.0.2:5432 is down, or does not follow the primary", runbook_url: https://github.com/raftproxy/raftproxy/blob/main/docs/high-availability.md#which-standbys-get-readers}
      - {eval_time: 2m, alertname: RaftproxySnapshotDamaged, exp_alerts: []}
      - eval_time: 3m
        alertname: RaftproxySnapshotDamaged
        exp_alerts:
          - exp_labels: {severity: critical, instance: a}
            exp_annotations: {summary: a new snapshot of a has failed its verification, runbook_url: https://github.com/raftproxy/raftproxy/blob/main/docs/runbooks.md#a-snapshot-is-damaged}
      - {eval_time: 3m, alertname: RaftproxyFailoverBlocked, exp_alerts: []}
      - eval_time: 4m
        alertname: RaftproxyFailoverBlocked
        exp_alerts:
          - exp_labels: {severity: critical, instance: a}
            exp_annotations: {summary: "failover is blocked, because Patroni cannot write through a", runbook_url: https://github.com/raftproxy/raftproxy/blob/main/docs/etcd.md#the-reserve-for-failovers}
      - {eval_time: 2m, alertname: RaftproxyTableDiffers, exp_alerts: []}
      - eval_time: 3m
        alertname: RaftproxyTableDiffers
        exp_alerts:
          - exp_labels: {severity: critical, instance: a}
            exp_annotations: {summary: the table of a differs from the tables of 2 other members, runbook_url: https://github.com/raftproxy/raftproxy/blob/main/docs/runbooks.md#a-table-differs}
      - eval_time: 8m
        alertname: RaftproxyQuotaNearlyUsed
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations: {summary: the table uses 90% of its quota, runbook_url: https://github.com/raftproxy/raftproxy/blob/main/docs/operations.md#the-quota}
      - {eval_time: 4m, alertname: RaftproxyCachesStarved, exp_alerts: []}
      - eval_time: 10m
        alertname: RaftproxyCachesStarved
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations: {summary: other keys leave the caches almost no capacity, runbook_url: https://github.com/raftproxy/raftproxy/blob/main/docs/operations.md#caches}
      - {eval_time: 2m, alertname: RaftproxyWritesRefused, exp_alerts: []}
      - eval_time: 3m
        alertname: RaftproxyWritesRefused
        exp_alerts:
          - exp_labels: {severity: critical, instance: a}
            exp_annotations:
              summary: a has refused writes for lack of capacity
              description: Delete keys, or add the quota, memory or disk space that raftproxy status and the log of this node name.
              runbook_url: https://github.com/raftproxy/raftproxy/blob/main/docs/runbooks.md#writes-are-refused-for-lack-of-capacity
      - {eval_time: 8m, alertname: RaftproxyWritesRefused, exp_alerts: []}
      - {eval_time: 2m, alertname: RaftproxyMemoryNearlyUsed, exp_alerts: []}
      - eval_time: 3m
        alertname: RaftproxyMemoryNearlyUsed
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations: {summary: the keys use 85% of the memory that is available for them, runbook_url: https://github.com/raftproxy/raftproxy/blob/main/docs/operations.md#memory}
      - eval_time: 8m
        alertname: RaftproxyEtcdQuotaNearlyUsed
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations: {summary: "the keys of the etcd API use 90% of their quota", runbook_url: https://github.com/raftproxy/raftproxy/blob/main/docs/etcd.md#the-etcd-quota}
      - eval_time: 4m
        alertname: RaftproxyDiskNearlyFull
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations: {summary: "a has 256MiB free for its log; it refuses writes when a snapshot needs the rest", runbook_url: https://github.com/raftproxy/raftproxy/blob/main/docs/runbooks.md#a-disk-is-full}
      - eval_time: 4m
        alertname: RaftproxyCertificateExpires
        exp_alerts:
          - exp_labels: {severity: warning, instance: a, file: member.crt}
            exp_annotations: {summary: "a needs a certificate (member.crt) that is valid until 1970-01-11 00:00:00 +0000 UTC", runbook_url: https://github.com/raftproxy/raftproxy/blob/main/docs/tls.md#renew-certificates}
      - eval_time: 4m
        alertname: RaftproxyPatroniCertificateExpires
        exp_alerts:
          - exp_labels: {severity: warning, server: "10.0.0.1:5432"}
            exp_annotations: {summary: "the certificate of Patroni on 10.0.0.1:5432 is valid until 1970-01-11 00:00:00 +0000 UTC", runbook_url: https://github.com/raftproxy/raftproxy/blob/main/docs/tls.md#renew-the-certificate-of-patronis-rest-api}

  # There are three groups. The first one works, also while its nodes are started and restarted one after the other. In the
  # second one, the leader's disk is full and the other nodes are dead. In the third one, all nodes are dead.
  - interval: 15s
    input_series:
      - {series: 'up{job="raftproxy", instance="a"}', values: 1x11 0x3 1x60}
      - {series: 'up{job="raftproxy", instance="b"}', values: 1x19 0x3 1x60}
      - {series: 'up{job="raftproxy", instance="c"}', values: 1x27 0x3 1x60}
      - {series: 'raftproxy_ready{job="raftproxy", instance="a"}', values: 0x2 1x8 stale _x3 0x2 1x60}
      - {series: 'raftproxy_ready{job="raftproxy", instance="b"}', values: 0x2 1x16 stale _x3 0x2 1x60}
      - {series: 'raftproxy_ready{job="raftproxy", instance="c"}', values: 0x2 1x24 stale _x3 0x2 1x60}
      - {series: 'up{job="raftproxy-full", instance="d"}', values: 1x60}
      - {series: 'up{job="raftproxy-full", instance="e"}', values: 1x8 0x60}
      - {series: 'up{job="raftproxy-full", instance="f"}', values: 1x8 0x60}
      - {series: 'raftproxy_ready{job="raftproxy-full", instance="d"}', values: 1x8 0x60}
      - {series: 'raftproxy_ready{job="raftproxy-full", instance="e"}', values: 1x8 stale}
      - {series: 'raftproxy_ready{job="raftproxy-full", instance="f"}', values: 1x8 stale}
      - {series: 'up{job="raftproxy-dead", instance="g"}', values: 1x8 0x60}
      - {series: 'up{job="raftproxy-dead", instance="h"}', values: 1x8 0x60}
      - {series: 'raftproxy_ready{job="raftproxy-dead", instance="g"}', values: 1x8 stale}
      - {series: 'raftproxy_ready{job="raftproxy-dead", instance="h"}', values: 1x8 stale}
    alert_rule_test:
      - {eval_time: 1m, alertname: RaftproxyNoSets, exp_alerts: []}
      - {eval_time: 2m, alertname: RaftproxyNoSets, exp_alerts: []}
      - eval_time: 4m
        alertname: RaftproxyNoSets
        exp_alerts:
          - exp_labels: {severity: critical, job: raftproxy-full}
            exp_annotations: &full {summary: no node of raftproxy-full accepts writes, runbook_url: https://github.com/raftproxy/raftproxy/blob/main/docs/runbooks.md#no-node-accepts-writes}
          - exp_labels: {severity: critical, job: raftproxy-dead}
            exp_annotations: &dead {summary: no node of raftproxy-dead accepts writes, runbook_url: https://github.com/raftproxy/raftproxy/blob/main/docs/runbooks.md#no-node-accepts-writes}
      - eval_time: 5m30s
        alertname: RaftproxyNoSets
        exp_alerts:
          - {exp_labels: {severity: critical, job: raftproxy-full}, exp_annotations: *full}
          - {exp_labels: {severity: critical, job: raftproxy-dead}, exp_annotations: *dead}
      - eval_time: 8m
        alertname: RaftproxyNoSets
        exp_alerts:
          - {exp_labels: {severity: critical, job: raftproxy-full}, exp_annotations: *full}
          - {exp_labels: {severity: critical, job: raftproxy-dead}, exp_annotations: *dead}
  # A client of node a falls back to plain text and stays connected. The clients of node b never request TLS.
  - interval: 1m
    input_series:
      - {series: 'raftproxy_channel_binding_failures_total{instance="a"}', values: 0x2 1x30}
      - {series: 'raftproxy_sessions_fallen_back{instance="a"}', values: 0x2 1x30}
      - {series: 'raftproxy_channel_binding_failures_total{instance="b"}', values: 0x33}
      - {series: 'raftproxy_sessions_fallen_back{instance="b"}', values: 0x33}
      - {series: 'raftproxy_sessions_unencrypted{instance="b"}', values: 5x33}
    alert_rule_test:
      - eval_time: 5m
        alertname: RaftproxyChannelBindingFails
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations:
              summary: "channel binding fails on a: clients are refused or fall back to plain text"
              runbook_url: https://github.com/raftproxy/raftproxy/blob/main/docs/tls.md#clients-fall-back-to-plain-text
      - {eval_time: 20m, alertname: RaftproxyChannelBindingFails, exp_alerts: []}
      - eval_time: 20m
        alertname: RaftproxyClientsFellBack
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations:
              summary: clients of a have fallen back to plain text
              runbook_url: https://github.com/raftproxy/raftproxy/blob/main/docs/tls.md#clients-fall-back-to-plain-text
  # The clock of node a stays behind. NTP corrects the clock of node b, and node c is within the tolerance.
  - interval: 1m
    input_series:
      - {series: 'raftproxy_clock_offset_seconds{instance="a"}', values: -30x10}
      - {series: 'raftproxy_clock_offset_seconds{instance="b"}', values: 0x3 60x2 0x4}
      - {series: 'raftproxy_clock_offset_seconds{instance="c"}', values: 1x10}
    alert_rule_test:
      - eval_time: 6m
        alertname: RaftproxyClockWrong
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations:
              summary: the clock of a differs from the group's time by 30s
              runbook_url: https://github.com/raftproxy/raftproxy/blob/main/docs/runbooks.md#a-clock-is-wrong
  # Node a keeps another table-role than two members, and its PostgreSQL lacks the role. Node b sees a rolling restart.
  - interval: 1m
    input_series:
      - {series: 'raftproxy_table_role_differs{instance="a"}', values: 2x15}
      - {series: 'raftproxy_table_role_missing{instance="a"}', values: 1x15}
      - {series: 'raftproxy_table_role_differs{instance="b"}', values: 0x8 1x4 0x2}
      - {series: 'raftproxy_table_role_missing{instance="b"}', values: 0x15}
    alert_rule_test:
      - eval_time: 12m
        alertname: RaftproxyTableRoleDiffers
        exp_alerts:
          - exp_labels: {severity: critical, instance: a}
            exp_annotations:
              summary: table-role of a differs from that of 2 other members
              runbook_url: https://github.com/raftproxy/raftproxy/blob/main/docs/runbooks.md#table-role-differs
      - eval_time: 2m
        alertname: RaftproxyTableRoleMissing
        exp_alerts:
          - exp_labels: {severity: critical, instance: a}
            exp_annotations:
              summary: PostgreSQL behind a lacks the role in table-role
              runbook_url: https://github.com/raftproxy/raftproxy/blob/main/docs/runbooks.md#the-table-role-is-missing
