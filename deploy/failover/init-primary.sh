#!/bin/sh
# Prepares a new primary. The image runs this script once, after initdb. The standbys copy the role and the settings.
set -eu

echo 'host replication postgres all scram-sha-256' >>"$PGDATA/pg_hba.conf"
psql --no-psqlrc -v ON_ERROR_STOP=1 --username=postgres <<'END'
\getenv password MONITOR_PASSWORD
CREATE ROLE raftproxy LOGIN PASSWORD :'password';
-- With this role, raftproxy sees the current timeline of the standbys.
GRANT pg_monitor TO raftproxy;
-- A commit waits until one of the standbys has it.
ALTER SYSTEM SET synchronous_standby_names = 'ANY 1 (*)';
-- Unlike a replication slot, this setting also applies after a failover.
ALTER SYSTEM SET wal_keep_size = '1GB';
END
