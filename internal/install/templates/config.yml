# The settings of Patroni on {{.Self.Name}}, written by "raftproxy init".
# You may edit this file: "raftproxy unpack" does not overwrite your changes without --force.

scope: main
name: {{yaml .Self.Name}}

# The nodes of raftproxy replace etcd.
etcd3:
  hosts:
{{- range .Machines}}
    - {{yaml (.At "2379")}}
{{- end}}
  protocol: https
  cacert: /etc/patroni/etcd-ca.crt
  cert: /etc/patroni/etcd.crt
  key: /etc/patroni/etcd.key

restapi:
  listen: {{yaml (.Self.At "8008")}}
  connect_address: {{yaml (.Self.At "8008")}}
  # Without a password, anyone who reaches this port could reconfigure PostgreSQL. All machines need the same one.
  authentication:
    username: patroni
    password: {{yaml .Passwords.patroni}}

# Patroni reads this section only when it creates the cluster. Later, change dcs with "patronictl edit-config".
bootstrap:
  dcs:
    # The primary survives the loss of raftproxy's majority, as long as its Patroni reaches all others.
    failsafe_mode: true
    # An automatic failover loses no acknowledged write, unless all standbys were down.
    synchronous_mode: true
    postgresql:
      use_pg_rewind: true
{{- if ge .Version 3}}
      # Patroni needs no password for its own server, so it can restart while the passwords are being replaced.
      use_unix_socket: true
      # A new standby starts copying without waiting for a spread checkpoint.
      basebackup:
        checkpoint: fast
{{- end}}
{{- if ge .Version 2}}
      parameters:
        # A standby can miss this much WAL, even after Patroni has dropped its slot. Then it needs "patronictl reinit".
        wal_keep_size: 2GB
        # A standby that does not catch up must not fill the disks of the others. This also limits logical slots.
        max_slot_wal_keep_size: 10GB
{{- end}}
      # Clients connect through the nodes, so they need no line of their own.
      pg_hba:
        - "local all all peer"
{{- if ge .Version 2}}
        - "local replication postgres peer"
{{- end}}
        - "host all all 127.0.0.1/32 scram-sha-256"
        - "host replication replicator 127.0.0.1/32 scram-sha-256"
{{- range .Machines}}{{range .AccessLines}}
        - {{yaml .}}
{{- end}}{{end}}
  initdb:
    - encoding: UTF8
{{- if ge .Version 2}}
    # Every machine has this locale. A server does not start on a machine that lacks the cluster's locale.
    - locale: C.UTF-8
{{- end}}
    - data-checksums
  post_bootstrap: psql --no-psqlrc --set ON_ERROR_STOP=1 --file /etc/patroni/bootstrap.sql

postgresql:
  listen: {{yaml (print .Self.Address ",127.0.0.1:5432")}}
  connect_address: {{yaml (.Self.At "5432")}}
  data_dir: /var/lib/postgresql/patroni
  bin_dir: {{yaml .BinDir}}
  # If pg_rewind cannot repair a former primary, Patroni replaces its data.
  remove_data_directory_on_rewind_failure: true
  parameters:
    unix_socket_directories: /run/postgresql
    ssl: "on"
    ssl_cert_file: /etc/patroni/server.crt
    ssl_key_file: /etc/patroni/server.key
  authentication:
    superuser:
      username: postgres
      password: {{yaml .Passwords.postgres}}
    replication:
      username: replicator
      password: {{yaml .Passwords.replicator}}
    rewind:
      username: rewind
      password: {{yaml .Passwords.rewind}}
