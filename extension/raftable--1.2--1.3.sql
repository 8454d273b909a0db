\echo Use "ALTER EXTENSION raftable UPDATE" to load this file. \quit

-- A time limit of NULL means the default. The symbol is new, because an older library would crash on a key of NULL.
CREATE OR REPLACE FUNCTION raftable(key varchar(64), timeout_ms int) RETURNS text
	AS 'MODULE_PATHNAME', 'raftable_sql_get_latest' LANGUAGE C VOLATILE PARALLEL RESTRICTED;
