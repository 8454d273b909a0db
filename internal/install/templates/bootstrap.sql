-- Patroni runs this script once, when it creates the cluster. "raftproxy init" has written it.

-- The nodes check the servers as this role.
CREATE ROLE raftproxy LOGIN PASSWORD {{sql .Passwords.raftproxy}};
SELECT current_setting('server_version_num')::int >= 190000 AS hides_replication \gset
\if :hides_replication
GRANT pg_monitor TO raftproxy;
\endif

-- The members of this role may use the table.
CREATE ROLE {{.TableRole}};
