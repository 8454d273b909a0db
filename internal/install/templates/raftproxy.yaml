# The settings of the node on {{.Self.Name}}, written by "raftproxy init". "man raftproxy" describes all settings.
# You may edit this file: "raftproxy unpack" does not overwrite your changes without --force. To check it, run:
#
#     raftproxy check-config --config /etc/raftproxy/raftproxy.yaml

node-id: {{.Self.Number}}
data-dir: /var/lib/raftproxy

{{if .Join -}}
# This node joins the group through one of these members. Once it is a member, it remembers all addresses.
join:
{{- range .Join}}
  - {{yaml (.At "7001")}}
{{- end}}
raft-address: {{yaml (.Self.At "7001")}}
{{- else -}}
# The first members of the group. The list stays as it is when a machine is added.
peers:
{{- range .Peers}}
  {{.Number}}: {{yaml (.At "7001")}}
{{- end}}
{{- end}}
{{- if .Self.HasHostName}}
# A machine may resolve its own name to a loopback address.
raft-listen: 0.0.0.0:7001
{{- end}}

# The members authenticate each other with these files.
raft-tls-cert: /etc/raftproxy/member-{{.Self.Number}}.crt
raft-tls-key: /etc/raftproxy/member-{{.Self.Number}}.key
raft-tls-ca: /etc/raftproxy/ca.crt

# The commands of raftproxy use this socket. Only root and the user raftproxy can open it.
admin: /run/raftproxy/admin.sock
# The metrics and the health checks. For Prometheus or a load balancer on another machine, use this machine's address.
metrics-listen: 127.0.0.1:9001

# Clients connect here, with IPv4 or IPv6.
listen: 0.0.0.0:6432
{{- if ge .Version 2}}
# PostgreSQL sees only the node's address, so every role with a password can log in from anywhere. To limit that:
#client-cidrs: [10.0.0.0/8]
{{- end}}
{{- if not .Patroni}}

# The node forwards its clients to 127.0.0.1:5432, unless you add the setting upstream.
# Every user of PostgreSQL may use the table, until you add the setting table-role.
{{- if ge .Version 4}}

# The password of the role raftproxy. Create that role if you set table-role, or list several servers in upstream.
upstream-password: {{yaml .Passwords.raftproxy}}
{{- end}}
{{- else}}
client-tls: require
# All nodes and servers share this certificate, so that clients can use channel binding.
client-tls-cert: /etc/raftproxy/server.crt
client-tls-key: /etc/raftproxy/server.key

# Only the members of this role, and superusers, may use the table.
table-role: {{.TableRole}}

# The PostgreSQL servers. Clients reach the primary.
upstream:
{{- range .Servers}}
  - {{yaml (.At "5432")}}
{{- end}}
# The password of the role raftproxy, with which the node checks the servers.
upstream-password: {{yaml .Passwords.raftproxy}}
# The servers share one key, so their names would prove nothing more, and a new machine needs no new certificate.
upstream-tls: verify-ca
upstream-tls-ca: /etc/raftproxy/server-ca.crt

# Patroni decides which server is the primary. The order is that of upstream.
patroni-api:
{{- range .Servers}}
  - {{yaml (print "http://" (.At "8008"))}}
{{- end}}

# Patroni stores its state here. It needs a certificate of this authority.
etcd-listen: {{yaml (.Self.At "2379")}}
etcd-tls-cert: /etc/raftproxy/etcd.crt
etcd-tls-key: /etc/raftproxy/etcd.key
etcd-tls-ca: /etc/raftproxy/etcd-ca.crt
{{- end}}
