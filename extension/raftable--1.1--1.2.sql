\echo Use "ALTER EXTENSION raftable UPDATE" to load this file. \quit

-- These changes take effect immediately.
CREATE FUNCTION raftable_cas_all(expected jsonb, changes jsonb, timeout_ms int DEFAULT NULL) RETURNS boolean
	AS 'MODULE_PATHNAME', 'raftable_sql_cas_all' LANGUAGE C VOLATILE PARALLEL UNSAFE;
CREATE FUNCTION raftable_add(key varchar(64), n bigint, ttl interval DEFAULT NULL, timeout_ms int DEFAULT NULL) RETURNS bigint
	AS 'MODULE_PATHNAME', 'raftable_sql_add' LANGUAGE C VOLATILE PARALLEL UNSAFE;

-- All such writes of a transaction take effect together when it commits.
CREATE FUNCTION raftable_on_commit(key varchar(64), value text, timeout_ms int DEFAULT NULL) RETURNS void
	AS 'MODULE_PATHNAME', 'raftable_sql_on_commit' LANGUAGE C VOLATILE PARALLEL UNSAFE;
